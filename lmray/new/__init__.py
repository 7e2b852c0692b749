"""The generators of `lmray new` and `lmray.new_job`. They write what is the user's, and a plan chooses the rest."""
