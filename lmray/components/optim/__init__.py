"""Optimizers, one file each, named as in the `optim` argument of Hugging Face's Trainer."""
