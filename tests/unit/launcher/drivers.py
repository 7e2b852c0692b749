"""Code of a test inside the driver that a command starts."""


def inject_into_driver(code: str) -> str:
    """The first lines of a script, after which each driver that it starts runs `code` before its own work."""
    prefix = f"exec({code!r}, {{}}); "
    return (
        f"from lmray.launcher import supervisor\nsupervisor.BOOTSTRAP_CODE = {prefix!r} + supervisor.BOOTSTRAP_CODE\n"
    )
