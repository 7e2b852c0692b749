"""`lmray chat`: chat with an endpoint, or with a model and adapter loaded in this process."""

from __future__ import annotations

import base64
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.chat_backends import ChatBackend, connect_endpoint, open_local_backend
from lmray.cli.output import AsJson, TrustRemoteCode, clean_stdout, emit, print_stderr
from lmray.errors import ConfigError, DataError, LmrayError, did_you_mean

if TYPE_CHECKING:
    from lmray.serve.client import ChatDelta

HELP = """\
/model [NAME]   switch to another model or adapter; without NAME, list them
/image FILE     attach an image to the next message
/system [TEXT]  set the system message; without TEXT, clear it
/reset          clear the conversation
/help           show this list
/quit           exit (or Ctrl-D)"""
COMMANDS = tuple(line.split()[0] for line in HELP.splitlines())
TargetArgument = Annotated[
    str,
    typer.Argument(
        metavar="URL|MODEL[:ADAPTER]",
        help="An endpoint's URL, or a model and adapter to load locally. MODEL may be `artifact:NAME`.",
    ),
]
MessageArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="MESSAGE", help="A single prompt. Without it, chat interactively or pipe a prompt to stdin."
    ),
]
ServedName = Annotated[str | None, typer.Option(help="Model name at the endpoint. Default: its only tuned model.")]
KeyFile = Annotated[Path | None, typer.Option(help="File with the endpoint's API key. Default: $LMRAY_API_KEY.")]
MaxTokens = Annotated[
    int | None,
    typer.Option(
        min=1,
        help="Maximum length of a response, in tokens. Default: the endpoint's; for a local model, twice the longest "
        "answer that it was trained on, and at least 256.",
    ),
]
Temperature = Annotated[
    float | None,
    typer.Option(min=0.0, max=2.0, help="Sampling temperature; 0 is greedy. Default: a trained version's, or else 0."),
]
ImageFiles = Annotated[
    list[Path] | None, typer.Option(metavar="FILE", help="An image for the first message; may be repeated.")
]


def chat(
    target: TargetArgument,
    message: MessageArgument = None,
    model: ServedName = None,
    api_key_file: KeyFile = None,
    system: Annotated[str, typer.Option(help="System message. Default: the one that the model records.")] = "",
    max_tokens: MaxTokens = None,
    temperature: Temperature = None,
    as_json: AsJson = False,
    image: ImageFiles = None,
    trust_remote_code: TrustRemoteCode = False,
) -> None:
    """Chat with a model, or send it a single prompt. Type /help in a chat to see its commands."""
    prompt = message if message is not None or sys.stdin.isatty() else sys.stdin.read().rstrip("\n")
    if prompt is not None and not prompt.strip():
        raise ConfigError("chat", "the message is empty", hint='lmray chat TARGET "hello"')
    if prompt is None and as_json:
        raise ConfigError("--json", "needs a single prompt", hint="pass MESSAGE, or pipe it to stdin")
    sampling = {"max_tokens": max_tokens, "temperature": temperature}
    images = [_read_image_part(path, "--image") for path in image or ()]
    with clean_stdout(as_json), _open_backend(target, model, api_key_file, sampling, trust_remote_code) as backend:
        conversation = Conversation(backend, backend.default_model, system, images=images)
        if prompt is None:
            conversation.run_interactive()
            return
        response = conversation.send(prompt, lambda text: None) if as_json else conversation.send_and_print(prompt)
    _print_result(conversation, response, as_json=as_json)


def _read_image_part(path: Path, where: str) -> dict[str, Any]:
    """The file as a content part with a `data:` URL. Raises DataError unless it is a valid image."""
    path = path.expanduser()
    if not path.is_file():
        raise DataError(where, f"{path} is not a file", hint="give the path of an image on this machine")
    data, media_type = _read_checked_image(path, where) if find_spec("PIL") else _read_unchecked_image(path, where)
    return {"type": "image_url", "image_url": {"url": f"data:{media_type};base64,{base64.b64encode(data).decode()}"}}


def _read_checked_image(path: Path, where: str) -> tuple[bytes, str | None]:
    import PIL.Image

    from lmray.models.vision.image import read_image

    data = read_image(path, where).read_bytes()
    return data, PIL.Image.open(BytesIO(data)).get_format_mimetype()


def _read_unchecked_image(path: Path, where: str) -> tuple[bytes, str]:
    """The client has no Pillow. It goes by the file's name, and the endpoint checks the content."""
    from lmray.models.vision.image import DEFAULT_LIMITS, FORMATS, read_image_bytes

    image_format = path.suffix.removeprefix(".").upper().replace("JPG", "JPEG")
    if image_format not in FORMATS:
        hint = "convert it to PNG or JPEG, with that suffix"
        raise DataError(where, f"{path} is not named like an image", allowed=", ".join(FORMATS), hint=hint)
    return read_image_bytes(path, where, DEFAULT_LIMITS), f"image/{image_format.lower()}"


def _open_backend(
    target: str, model: str | None, key_file: Path | None, sampling: dict[str, Any], trust_remote_code: bool
) -> AbstractContextManager[ChatBackend]:
    if target.startswith(("http://", "https://")):
        return nullcontext(connect_endpoint(target, model, key_file, **sampling))
    if model or key_file:
        raise ConfigError(f"chat {target}", "--model and --api-key-file apply only to endpoints", hint="pass a URL")
    return open_local_backend(target, trust_remote_code=trust_remote_code, **sampling)


@dataclass
class ChatResponse:
    """A response, accumulated from its chunks."""

    text: str = ""
    finish_reason: str | None = None
    usage: dict[str, int] | None = None
    stopped: bool = False
    """Whether Ctrl-C interrupted it."""
    reasoning: str = ""

    def append(self, chunk: ChatDelta) -> None:
        self.text += chunk.text
        self.reasoning += chunk.reasoning
        self.finish_reason = chunk.finish_reason or self.finish_reason
        self.usage = dict(chunk.usage) if chunk.usage else self.usage


@dataclass
class Conversation:
    """A chat session and its message history."""

    backend: ChatBackend
    model: str
    system: str = ""
    history: list[dict[str, Any]] = field(default_factory=list)
    images: list[dict[str, Any]] = field(default_factory=list)
    """Content parts for the next message. They go with it even if it fails, so that a bad one blocks no later one."""

    def send(
        self, prompt: str, on_text: Callable[[str], None], on_reasoning: Callable[[str], None] = lambda text: None
    ) -> ChatResponse:
        """Streams the response into `on_text`, until Ctrl-C. An empty response adds nothing to the history."""
        content = [*self.images, {"type": "text", "text": prompt}] if self.images else prompt
        messages = [*self.history, {"role": "user", "content": content}]
        self.images = []
        system = [{"role": "system", "content": self.system}] if self.system else []
        response = ChatResponse()
        try:
            with closing(self.backend.stream(self.model, [*system, *messages])) as chunks:
                for chunk in chunks:
                    response.append(chunk)
                    on_reasoning(chunk.reasoning)
                    on_text(chunk.text)
        except KeyboardInterrupt:
            response.stopped = True
        if response.text:
            self.history = [*messages, {"role": "assistant", "content": response.text}]
        return response

    def send_and_print(self, prompt: str) -> ChatResponse:
        """`send` with the answer on stdout and the reasoning on stderr."""
        is_reasoning = False

        def print_reasoning(text: str) -> None:
            nonlocal is_reasoning
            if text:
                typer.secho(text, nl=False, err=True, dim=True)
                is_reasoning = True

        def print_text(text: str) -> None:
            nonlocal is_reasoning
            if text and is_reasoning:
                typer.echo("\n", err=True)
                is_reasoning = False
            _print(text)

        return self.send(prompt, print_text, print_reasoning)

    def run_interactive(self) -> None:
        """Runs the interactive loop until end of input. A failed request does not end it."""
        with suppress(ImportError):  # line editing and history, where available
            import readline  # noqa: F401
        print_stderr("Type /help to see the commands. Ctrl-C interrupts a response, Ctrl-D ends the conversation.")
        for line in _read_lines():
            try:
                if line == "/quit":
                    return
                if line.startswith("/") and not line.startswith("//"):
                    self._run_command(*line.split(maxsplit=1))
                    continue
                response = self.send_and_print(line.removeprefix("/") if line.startswith("//") else line)
                print(flush=True)
                if response.stopped:
                    print_stderr("(stopped)")
            except LmrayError as error:
                print_stderr(f"error: {error}")

    def _run_command(self, command: str, text: str = "") -> None:
        match command:
            case "/model":
                self._switch_model(text)
            case "/image":
                if not text:
                    raise ConfigError(command, "needs a file", hint="/image photo.jpg")
                self.images.append(_read_image_part(Path(text.strip("'\"")), command))
                print_stderr(f"{len(self.images)} image(s) go with the next message")
            case "/system":
                self.system = text
            case "/reset":
                self.history = []
                self.images = []
            case "/help":
                print_stderr(HELP)
            case _:
                hint = did_you_mean(command, COMMANDS) or "start with // to send a message that begins with /"
                raise ConfigError(command, "is not a command", allowed=", ".join(COMMANDS), hint=hint)

    def _switch_model(self, name: str) -> None:
        names = self.backend.list_models()
        if not name:
            print_stderr("\n".join(f"{'*' if listed == self.model else ' '} {listed}" for listed in names))
        elif name.partition("@")[0] not in names:  # versions and stages are served, but not listed
            hint = did_you_mean(name, names)
            raise ConfigError("/model", f"unknown model `{name}`", allowed=", ".join(names), hint=hint)
        else:
            self.model = name


def _read_lines() -> Iterator[str]:
    """Yields non-empty input lines until end of input. Ctrl-C discards the current line."""
    while True:
        prompt = "> " if sys.stdout.isatty() else ""
        if not prompt:  # stdout is data
            print("> ", end="", file=sys.stderr, flush=True)
        try:
            line = input(prompt).strip()
        except EOFError:
            print_stderr("")
            return
        except KeyboardInterrupt:
            print_stderr("")
            continue
        if line:
            yield line


def _print(text: str) -> None:
    print(text, end="", flush=True)


def _print_result(conversation: Conversation, response: ChatResponse, *, as_json: bool) -> None:
    """Prints the result of a single prompt. Exits with 130 if it was interrupted."""
    result = {
        "status": "stopped" if response.stopped else "succeeded",
        "model": conversation.model,
        "answer": response.text,
        "finish_reason": response.finish_reason,
        "usage": response.usage,
    } | ({"reasoning": response.reasoning} if response.reasoning else {})
    emit(result, "", as_json=as_json)
    if response.stopped:
        raise typer.Exit(130)
