"""Test utilities: tiny models, jobs and fakes, for tests of lmray and of code built on it."""
