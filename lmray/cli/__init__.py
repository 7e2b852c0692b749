"""The command line. Messages go to stderr, data to stdout.

Heavy imports stay inside the commands, so that `lmray --help` is fast.
"""

from __future__ import annotations

from collections.abc import Sequence

from lmray.common.libraries import set_default_variables


def main(argv: Sequence[str] | None = None) -> None:
    """Runs `lmray ARGV...` and exits with 0 (success), 1 (failure), 2 (invalid input) or 130 (interrupted)."""
    from lmray.cli.output import configure_process, exit_on_error

    set_default_variables()
    configure_process()
    with exit_on_error(argv):
        run_app(argv)


def run_app(argv: Sequence[str] | None) -> None:
    """Runs `lmray ARGV...`, and raises its error instead of printing it. Otherwise it ends by raising SystemExit."""
    from lmray.cli.app import app

    try:
        app(args=None if argv is None else list(argv), prog_name="lmray")
    except ModuleNotFoundError as error:
        _raise_if_client_only(error)
        raise


def _raise_if_client_only(error: ModuleNotFoundError) -> None:
    from lmray.config.installation import is_client_only, make_full_install_error

    library = (error.name or "").partition(".")[0]
    if library != "lmray" and is_client_only():
        instead = "if the command has `--address`, run it on a cluster, which `lmray connect http://HOST:8265` saves"
        raise make_full_install_error("this command", instead=instead, missing=library) from error
