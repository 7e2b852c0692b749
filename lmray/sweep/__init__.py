"""Hyperparameter search: trial records, sampling, selection of the best trial, and reports."""
