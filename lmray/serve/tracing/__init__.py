"""OpenTelemetry traces of an endpoint. Only `spans` imports the library, and only if the environment asks."""
