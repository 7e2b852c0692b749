"""Images in rows: where they are, which turn each belongs to, and their files."""
