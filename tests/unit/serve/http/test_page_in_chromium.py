"""The chat page in headless Chromium against the app on loopback, over a tiny model with two adapters and over scripted
responses."""

from __future__ import annotations

import asyncio
import os
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, contextmanager
from urllib.parse import urlsplit

import httpx
import pytest

from lmray.data.tokenization.tokenize import encode_prompt
from lmray.errors import CapacityError
from lmray.inference.engines.base import Request
from lmray.models.loading.load import load_tokenizer
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.testing.families import make_image_bytes, tiny_family_folder
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder, tiny_tokenizer
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.http.test_middleware import KEYS
from tests.unit.serve.servers import MAX_LENGTH, EngineBackend

playwright = pytest.importorskip("playwright.sync_api", reason="needs playwright, which drives a browser")
BROWSERS = ("chromium", "chromium-browser", "google-chrome")
TIMEOUT_MS = 120_000
HELD_TOKENS = 8
"""Enough bytes for a character."""
ADAPTERS = ("helper", "関数")
HOSTILE = (
    '<img src="//elsewhere.example/x" onerror="document.title=1"><script>document.title=2</script>**太字** & 🙂 مرحبا'
)


class LocalEngine(EngineBackend):
    """A request whose prompt contains `HOLD` pauses after `HELD_TOKENS` until it is canceled."""

    HOLD = "待って"

    def __init__(self, folder, adapters):
        super().__init__(folder, adapters)
        self.cancelled = threading.Event()

    async def stream(self, request: Request):
        held = self.HOLD in str(tiny_tokenizer().decode(list(request.prompt_ids)))
        try:
            async with aclosing(self.engine.submit(request)) as events:
                place = 0
                async for event in events:
                    yield event
                    place += 1
                    if held and place == HELD_TOKENS:
                        await asyncio.Event().wait()
        finally:
            if held:
                self.cancelled.set()

    async def stats(self) -> list[dict]:
        return [self.engine.stats()]


@pytest.fixture(scope="module")
def browser() -> Iterator:
    found = next((path for name in BROWSERS if (path := shutil.which(name))), None)
    if found is None:
        pytest.skip(f"needs one of {', '.join(BROWSERS)}")
    sandbox = ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium has no sandbox for root
    with playwright.sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=found, args=sandbox)
        yield browser
        browser.close()


@contextmanager
def visiting(browser, url: str, *, errors: tuple[str, ...] = (), **context) -> Iterator:
    """Opens `url`; afterwards checks that no other origin was contacted and the console has only `errors`."""
    seen, hosts = [], set()
    with browser.new_context(**context) as place:
        place.set_default_timeout(TIMEOUT_MS)
        playwright.expect.set_options(timeout=TIMEOUT_MS)
        page = place.new_page()
        page.on("console", lambda message: seen.append(message.text) if message.type in ("error", "warning") else None)
        page.on("pageerror", lambda error: seen.append(str(error)))
        page.on("request", lambda request: hosts.add(urlsplit(request.url).netloc))
        page.goto(url)
        yield page
    assert hosts == {urlsplit(url).netloc}
    assert [text for text in seen if not any(error in text for error in errors)] == []


@contextmanager
def endpoint(backend, **settings) -> Iterator[str]:
    app = make_app(backend, tiny_tokenizer(), GatewaySettings("tiny", MAX_LENGTH, **settings))
    with listening(app, path="/") as url:
        yield url


@pytest.fixture(scope="module")
def engine(tmp_path_factory) -> Iterator[LocalEngine]:
    root = tmp_path_factory.mktemp("page")
    folder = tiny_model_folder(root / "tiny")
    adapters = {name: tiny_adapter_folder(folder, root / f"a{seed}", seed=seed) for seed, name in enumerate(ADAPTERS)}
    backend = LocalEngine(folder, adapters)
    yield backend
    with ThreadPoolExecutor(1) as pool:  # the browser's driver has a running loop on this thread
        pool.submit(asyncio.run, backend.engine.close()).result()


@pytest.fixture(scope="module")
def url(engine) -> Iterator[str]:
    with endpoint(engine) as url:
        yield url


@pytest.fixture
def made_up():
    """A backend that streams a given text."""

    def backend(text: str, **told) -> FakeBackend:
        return FakeBackend(tiny_tokenizer()(text, add_special_tokens=False)["input_ids"], **told)

    return backend


def say(page, text: str) -> None:
    page.get_by_label("Message").fill(text)
    page.keyboard.press("Enter")


def done(page) -> None:
    playwright.expect(page.get_by_role("button", name="Send")).to_be_visible()


def greedy(url: str, model: str, *contents: str) -> str:
    """The endpoint's response to a conversation, at temperature 0 and 24 tokens as set on the page."""
    roles = ("user", "assistant")
    messages = [{"role": roles[place % 2], "content": content} for place, content in enumerate(contents)]
    body = {"model": model, "messages": messages, "temperature": 0, "max_tokens": 24}
    return httpx.post(f"{url}v1/chat/completions", json=body, timeout=60).json()["choices"][0]["message"]["content"]


def shown(page, column: int = 0) -> list[str]:
    """The texts that a column shows."""
    return page.locator(".column").nth(column).locator(".text").evaluate_all("all => all.map(one => one.textContent)")


def settle(page) -> None:
    page.get_by_label("Temperature").fill("0")
    page.get_by_label("Max tokens").fill("24")


def test_a_conversation_with_a_model_and_then_an_adapter(browser, url):
    with visiting(browser, url) as page:
        settle(page)
        options = page.get_by_label("Model 1").locator("option").all_text_contents()
        assert options == ["tiny", "helper", "関数", "tiny:helper", "tiny:関数"]
        say(page, "こんにちは")
        playwright.expect(page.locator(".assistant .note")).to_contain_text("24 tokens · cut off at max tokens")
        first = greedy(url, "tiny", "こんにちは")
        assert shown(page) == ["こんにちは", first]
        note = page.locator(".assistant .note").text_content()
        assert "TTFT" in note and "tokens/s" in note
        page.get_by_label("Model 1").select_option("関数")
        say(page, "again")
        playwright.expect(page.locator(".assistant .note")).to_have_count(2)
        done(page)
        assert shown(page)[3] == greedy(url, "関数", "こんにちは", first, "again")
        assert page.locator(".message h3").all_text_contents() == ["You", "tiny", "You", "関数"]
        page.get_by_role("button", name="New conversation").click()
        assert shown(page) == []


def test_two_adapters_side_by_side(browser, url):
    with visiting(browser, url) as page:
        settle(page)
        page.get_by_label("Compare two models").check()
        page.get_by_label("Model 1").select_option("helper")
        page.get_by_label("Model 2").select_option("関数")
        say(page, "こんにちは")
        playwright.expect(page.locator(".assistant .note")).to_have_count(2)
        done(page)
        answers = [greedy(url, name, "こんにちは") for name in ADAPTERS]
        assert [shown(page, column)[1] for column in (0, 1)] == answers
        assert answers[0] != answers[1]
        assert all("TTFT" in note for note in page.locator(".assistant .note").all_text_contents())
        page.get_by_label("Compare two models").uncheck()
        assert page.locator(".column").count() == 1 and shown(page) == ["こんにちは", answers[0]]
        page.get_by_label("Compare two models").check()
        assert shown(page, 1) == shown(page, 0), "the second starts with the first one's conversation"


def test_stop_cancels_generation_and_the_load_is_live(browser, url, engine):
    with visiting(browser, url) as page:
        expect, waiting = playwright.expect, page.locator("#waiting")
        settle(page)
        expect(waiting).to_have_text("0")
        expect(page.locator("#replicas")).to_have_text("1")
        expect(page.locator("#adapters")).to_have_text("2")
        expect(page.locator("#blocks")).to_have_text("100%")
        say(page, f"{LocalEngine.HOLD} & write on")
        expect(waiting).to_have_text("1")
        expect(page.locator(".running .text")).not_to_have_text("")
        page.get_by_role("button", name="Stop").click()
        expect(page.locator(".assistant .note")).to_contain_text("stopped")
        assert engine.cancelled.wait(60)
        expect(waiting).to_have_text("0")
        say(page, "go on")
        page.keyboard.press("Escape")
        done(page)


def test_model_output_is_rendered_as_plain_text(browser, made_up):
    with endpoint(made_up(HOSTILE)) as url, visiting(browser, url, errors=("TrustedHTML",)) as page:
        say(page, HOSTILE)
        playwright.expect(page.locator(".assistant .note")).to_be_visible()
        assert shown(page) == [HOSTILE, HOSTILE]
        assert page.locator(".log img, .log script").count() == 0
        assert page.title() == "lmray"
        refused = "() => { try { document.body.innerHTML = '<b>x</b>' } catch (error) { return error.name } }"
        assert page.evaluate(refused) == "TypeError"
        assert page.locator("#message").count() == 1


def test_keyboard_shortcuts(browser, made_up):
    backend = made_up("ok")
    with endpoint(backend) as url, visiting(browser, url) as page:
        message = page.get_by_label("Message")
        message.press_sequentially("一")
        page.keyboard.press("Shift+Enter")
        page.keyboard.type("二")
        assert message.input_value() == "一\n二"
        composing = "one => one.dispatchEvent(new KeyboardEvent('keydown', {key: 'Enter', isComposing: true}))"
        message.evaluate(composing)  # an input method's Enter confirms a word
        assert message.input_value() == "一\n二" and not backend.requests
        page.get_by_label("System prompt").fill("親切に")
        message.press("Enter")
        playwright.expect(page.locator(".assistant .text")).to_have_text("ok")
        asked = [{"role": "system", "content": "親切に"}, {"role": "user", "content": "一\n二"}]
        assert list(backend.requests[0].prompt_ids) == list(encode_prompt(tiny_tokenizer(), asked))


def test_errors_are_shown_and_the_prompt_is_dropped(browser, made_up):
    backend = made_up("ok", error=CapacityError("endpoint", "too many <b>requests</b> are waiting"))
    with endpoint(backend) as url, visiting(browser, url, errors=("429", "503")) as page:
        say(page, "one")
        playwright.expect(page.locator(".assistant .error")).to_contain_text("too many <b>requests</b> are waiting")
        playwright.expect(page.locator(".assistant .error")).to_contain_text("HTTP 429")
        done(page)
        backend.error = None
        say(page, "two")
        playwright.expect(page.locator(".assistant .text").nth(1)).to_have_text("ok")
        assert list(backend.requests[-1].prompt_ids) == list(
            encode_prompt(tiny_tokenizer(), [{"role": "user", "content": "two"}])
        )
        backend.error, backend.fails_after = CapacityError("endpoint", "broke off"), 1
        say(page, "three")
        playwright.expect(page.locator(".assistant").nth(2).locator(".error")).to_contain_text("broke off")
        assert shown(page)[-1] == "o"


def test_page_prompts_for_a_key_if_required(browser, made_up):
    with endpoint(made_up("ok"), keys=KEYS) as url, visiting(browser, url, errors=("401", "403")) as page:
        expect, field = playwright.expect, page.get_by_label("API key")
        for key in ("wrong", "few"):
            field.fill(key)
            page.get_by_role("button", name="Use this key").click()
            expect(page.get_by_role("alert")).to_be_visible(visible=key == "wrong")
        expect(field).to_be_hidden()
        assert page.get_by_label("Model 1").locator("option").all_text_contents() == ["helper", "tiny:helper"]
        say(page, "hi")
        expect(page.locator(".assistant .text")).to_have_text("ok")
        assert "few" not in page.url and page.evaluate("localStorage.length") == 0
        expect(page.locator("#load")).to_be_hidden()


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [360, 1280])
def test_the_page_fits_narrow_and_wide_screens(browser, made_up, scheme, width):
    text = "長い" * 40 + "x" * 150
    size = {"width": width, "height": 720}
    with endpoint(made_up(text)) as url, visiting(browser, url, viewport=size, color_scheme=scheme) as page:
        page.get_by_label("Compare two models").check()
        say(page, text)
        playwright.expect(page.locator(".assistant .note")).to_have_count(2)
        inside = (
            "document.documentElement.scrollWidth <= innerWidth && document.documentElement.scrollHeight <= innerHeight"
        )
        assert page.evaluate(inside)
        assert page.get_by_role("button", name="Send").bounding_box()["y"] < 720
        ground = page.evaluate("getComputedStyle(document.body).backgroundColor")
        assert (sum(int(one) for one in ground[4:-1].split(",")) < 200) == (scheme == "dark")


PASTE = """([box, bytes]) => {
  const clipboardData = new DataTransfer();
  clipboardData.items.add(new File([new Uint8Array(bytes)], "pasted.png", { type: "image/png" }));
  box.dispatchEvent(new ClipboardEvent("paste", { clipboardData, bubbles: true, cancelable: true }));
}"""


@pytest.mark.slow
def test_images_are_chosen_pasted_and_sent(browser, made_up, url, tmp_path):
    backend, images = made_up("<think>Look.</think>Noise."), [make_image_bytes(seed) for seed in range(3)]
    tokenizer = load_tokenizer(tiny_family_folder(tmp_path, "idefics3"))
    app = make_app(backend, tokenizer, GatewaySettings("tiny", MAX_LENGTH, separate_reasoning=True))
    files = [{"name": f"{seed}.png", "mimeType": "image/png", "buffer": images[seed]} for seed in range(2)]
    with listening(app, path="/") as address, visiting(browser, address) as page:
        with page.expect_file_chooser() as chooser:
            page.get_by_role("button", name="Image", exact=True).click()
        chooser.value.set_files(files)
        page.get_by_label("Remove 1.png").click()
        page.evaluate(PASTE, [page.get_by_label("Message").element_handle(), list(images[2])])
        playwright.expect(page.locator("#attached img")).to_have_count(2)
        say(page, "What are these?")
        playwright.expect(page.locator(".assistant .text")).to_have_text("Noise.")
        assert page.locator(".reasoning div").inner_text() == "Look."
        assert page.locator(".user img").evaluate_all("images => images.map(image => image.naturalWidth)") == [32, 32]
        assert page.locator("#attached img").count() == 0
    assert [image.read_bytes() for image in backend.requests[0].images] == [images[0], images[2]]
    with visiting(browser, url) as page:
        playwright.expect(page.get_by_label("Model 1")).to_have_value("tiny")
        assert not page.get_by_role("button", name="Image", exact=True).is_visible()
