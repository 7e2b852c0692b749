"""The web console at `/console/`: static files, and the routes that OpenAI's API lacks. Runs in the gateway."""
