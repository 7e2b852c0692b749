"""What the cells of a row mean: their types, their text, their labels, and the filter on their values."""
