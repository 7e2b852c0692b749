"""Removal from a store: who still needs what, and the removal of artifacts and runs that nobody needs."""
