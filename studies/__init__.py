"""Small studies of published claims. Each file is one study; `python -m studies` runs them."""
