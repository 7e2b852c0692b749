"""The parts that a job selects by name. In the folder of a component type, each file is one implementation."""
