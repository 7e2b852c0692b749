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
    except OSError as error:
        _raise_if_not_writable(error)
        raise


def _raise_if_not_writable(error: OSError) -> None:
    from lmray.errors import CapacityError
    from lmray.store.storage.files import describe_write_error, is_disk_full

    if describe_write_error(error) is None:
        return

    # A store notes on its errors that it is full or read-only. Another error may be about any path, or about a read.
    notes = getattr(error, "__notes__", [])
    found = "; ".join([str(error.strerror), *notes])
    if is_disk_full(error):
        hint = "free some space; `lmray gc --dry-run` shows what fills the store and the cache"
    else:
        hint = "run the command as a user who has access there, on a read-write mount"
    raise CapacityError(str(error.filename or "writing a file"), found, hint=hint) from error


def _raise_if_client_only(error: ModuleNotFoundError) -> None:
    from lmray.config.installation import is_client_only, make_full_install_error

    library = (error.name or "").partition(".")[0]
    if library != "lmray" and is_client_only():
        instead = "if the command has `--address`, run it on a cluster, which `lmray connect http://HOST:8265` saves"
        raise make_full_install_error("this command", instead=instead, missing=library) from error
