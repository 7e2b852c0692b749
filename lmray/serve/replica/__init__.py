"""Code that runs alongside the engine in each replica."""
