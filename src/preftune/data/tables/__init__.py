"""Schema inference for spreadsheets and CSV files: what each column is, decided once in a `TableReading`."""
