"""The on-disk cache of parsed examples, and its digests."""
