"""Episodes: a model calls tools, turn by turn, until it answers. Training and evaluation run the same loop."""
