"""Learning curves: a sweep over the size of the training set, and what one more doubling is likely to bring."""
