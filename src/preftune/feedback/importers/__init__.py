"""Importers for annotations made elsewhere: tables, and exports of Label Studio, Argilla and Potato."""
