"""The steps by which `column_roles` gives the columns of a table their roles."""
