"""The console in headless Chromium, against an endpoint with a tiny model that trains in a thread."""

from __future__ import annotations

import asyncio
import io
import os
import re
import subprocess
import sys
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import openpyxl
import pytest
from fastapi import FastAPI

from lmray.store.storage.file_store import FileStore
from lmray.teams.programs.validate import validate
from lmray.testing.waiting import wait_until
from tests.unit.serve.http.test_page_in_chromium import browser, playwright, visiting  # noqa: F401
from tests.unit.teams.console.endpoints import (
    HOSTILE,
    build_console_app,
    make_tickets,
    make_workbook,
    run_job,
    serving,
    write_keys,
)
from tests.unit.teams.queues import InlineQueue

pytestmark = [pytest.mark.slow, pytest.mark.draws]
expect = playwright.expect
LAPTOP = {"viewport": {"width": 1366, "height": 768}, "permissions": ["clipboard-read", "clipboard-write"]}
LAPTOP["reduced_motion"] = "reduce"  # without a GPU, a spinner takes a core
HELD_STEP = 20
XLSX = "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet"
DRAG = """bytes => {
  const data = new DataTransfer();
  data.items.add(new File([new Uint8Array(bytes)], "tickets.xlsx"));
  return data;
}"""


def check_view(page, name: str) -> None:
    """The view fits the screen's width, and no markup from data took effect. LMRAY_SCREENSHOTS: a folder for them."""
    assert page.evaluate("view.scrollWidth <= view.clientWidth"), name
    assert page.title().endswith("lmray console") and page.locator("main :is(script, img)").count() == 0, name
    if folder := os.environ.get("LMRAY_SCREENSHOTS"):
        page.screenshot(path=Path(folder) / f"{name}.png")


def press(page, role: str, name: str) -> None:
    """Reaches a control with Tab, and presses Enter."""
    target = page.get_by_role(role, name=name, exact=True).last
    expect(target).to_be_enabled()
    for _ in range(60):
        if target.evaluate("element => element === document.activeElement"):
            page.keyboard.press("Enter")
            return
        page.keyboard.press("Tab")
    raise AssertionError(f"Tab does not reach the {role} `{name}`")


def see(page, text: str | re.Pattern) -> None:
    expect(page.locator("main").get_by_text(text).first).to_be_visible()


def add_file(page) -> None:
    see(page, "Drop a file here")
    check_view(page, "upload")
    page.locator("input[type=file]").set_input_files({"name": "a.xls", "mimeType": XLSX, "buffer": b"old"})
    see(page, "Save it as .xlsx")
    content = make_workbook(notes=[], tickets=make_tickets())
    page.locator(".drop").dispatch_event("drop", {"dataTransfer": page.evaluate_handle(DRAG, [*content])})
    see(page, "tickets.xlsx: has no rows")
    check_view(page, "columns-error")
    page.get_by_label("Sheet").select_option("tickets")
    see(page, HOSTILE)
    expect(page.get_by_label("Answer")).to_have_value("Team")
    page.get_by_label("Answer").select_option("Ticket")
    press(page, "button", "Confirm the columns")
    see(page, "only one role")
    page.get_by_label("Answer").select_option("Team")
    check_view(page, "columns")
    press(page, "button", "Confirm the columns")


def start_job(page, epochs: int) -> None:
    page.get_by_label("Epochs").fill(str(epochs))
    page.keyboard.press("Tab")
    see(page, "tickets.xlsx:5: the answer is empty")
    page.reload()
    expect(page.get_by_label("Epochs")).to_have_value(str(epochs))
    expect(page.locator("pre mark").last).to_have_text("shipping<|im_end|>")
    check_view(page, "preflight")
    press(page, "button", "Start training")


def stop_and_resume(page, queue: InlineQueue) -> None:
    see(page, "Checking the data")
    check_view(page, "job-waiting")
    steps = count()
    queue.before_step = lambda: next(steps) < HELD_STEP or wait_until(lambda: queue.stops, "the stop")
    (training := threading.Thread(target=run_job, args=(queue,), daemon=True)).start()
    see(page, re.compile(r"^[1-9]\d of \d+$"))
    check_view(page, "job-running")
    press(page, "button", "Stop")
    see(page, "Resume continues")
    training.join()
    page.reload()
    expect(page.locator(".chart")).to_be_visible()
    check_view(page, "job-stopped")
    press(page, "button", "Resume")
    expect(page.get_by_role("button", name="Stop")).to_be_focused()
    run_job(queue)
    see(page, "Your model is ready")
    expect(page.get_by_role("region", name="Summary")).to_contain_text("most frequent label")
    total = int(re.findall(r"of (\d+)", page.locator(".figures b").first.inner_text())[0])
    assert len(page.locator(".chart .train polyline").get_attribute("points").split()) == total, "each step once"
    check_view(page, "job-finished")


def compare(page) -> None:
    press(page, "link", "Compare with the base model")
    see(page, re.compile(r"\d of \d held-out rows"))
    base, tuned = page.locator(".comparison tbody tr").first.locator("td").all_inner_texts()[2:]
    assert base != tuned and page.locator(".problem").count() == 0
    check_view(page, "compare")
    press(page, "link", "Chat")
    page.get_by_label("Message").fill(HOSTILE)
    page.keyboard.press("Enter")
    expect(page.locator(".answer")).to_have_count(2)
    expect(page.get_by_role("button", name="Send")).to_be_visible()
    answers = page.locator(".answer").all_inner_texts()
    page.reload()
    see(page, HOSTILE)
    assert page.locator(".answer").all_inner_texts() == answers and page.locator(".problem").count() == 0
    check_view(page, "chat")
    press(page, "link", "Report")
    expect(page.frame_locator("iframe").get_by_text("Before and after")).to_be_visible()
    check_view(page, "report")
    press(page, "link", "YAML")
    see(page, "source: tickets.xlsx")
    check_view(page, "yaml")


def ask(page) -> str:
    """The answer of the model in production."""
    with page.expect_request("**/chat/completions") as sent:
        press(page, "button", "Ask")
    assert sent.value.post_data_json["model"] == "ft:model:local:tickets:production"
    expect(page.locator(".answer .text:not(.typing), .answer em")).to_be_visible()
    assert page.locator(".problem").count() == 0
    return page.locator(".answer").inner_text()


def promote_and_roll_back(page, queue: InlineQueue) -> None:
    def overrule(dialog) -> None:  # production may refuse a tiny model
        assert "is refused for production" in dialog.message
        dialog.accept()

    page.on("dialog", overrule)
    press(page, "link", "Promote and use")
    press(page, "button", "Promote")
    see(page, "Version 1 is in production")
    assert (first := ask(page)) == "shipping"
    check_view(page, "promoted")
    press(page, "button", "Copy")
    see(page, "Copied")
    script = page.evaluate("navigator.clipboard.readText()")
    subprocess.run([sys.executable, "-c", script], check=True, capture_output=True)
    press(page, "link", "Your models")
    see(page, "Last trained")
    check_view(page, "models")
    press(page, "link", "tickets")
    press(page, "link", "Train a new version")
    see(page, "This will be a new version of")
    check_view(page, "upload-again")
    press(page, "link", "tickets.xlsx")
    press(page, "button", "Confirm the columns")
    start_job(page, epochs=1)
    run_job(queue)
    see(page, "Your model is ready")
    press(page, "link", "Promote and use")
    press(page, "button", "Promote")
    see(page, "Version 2 is in production")
    page.remove_listener("dialog", overrule)
    assert ask(page) != first
    check_view(page, "versions")
    press(page, "button", "Roll back to version 1")
    see(page, "Version 1 is in production")
    assert ask(page) == first


def download(page, button: str) -> bytes:
    with page.expect_download(timeout=180_000) as started:
        press(page, "button", button)
    return Path(started.value.path()).read_bytes()


def answer_file_and_export(page) -> None:
    press(page, "link", "Your models")
    press(page, "link", "tickets")
    content = make_workbook(new=[("Ticket", "id"), ("Parcel 7 is late", 1), (None, 2), (HOSTILE, 3)])
    page.get_by_label("A table of new rows").set_input_files({"name": "new.xlsx", "mimeType": XLSX, "buffer": content})
    expect(page.get_by_role("combobox").first).to_have_value("Ticket")
    press(page, "button", "Answer 3 rows")
    see(page, "3 rows done")
    page.get_by_text("Export version 1").scroll_into_view_if_needed()
    check_view(page, "answered")
    page.reload()
    with page.expect_request("**/prompts?*"):
        press(page, "button", "Answer 3 rows")
    rows = list(openpyxl.load_workbook(io.BytesIO(download(page, "Download as Excel"))).active.values)
    assert rows[0] == ("Ticket", "id", "Answer", "Note") and rows[1][2] == "shipping" and rows[2][3]
    assert "adapter_model.safetensors" in zipfile.ZipFile(io.BytesIO(download(page, "PEFT adapter"))).namelist()
    page.once("dialog", lambda dialog: dialog.accept())
    press(page, "button", "Delete")
    expect(page.get_by_role("cell", name="1", exact=True)).to_be_visible()


def check_in_this_process(app: FastAPI) -> None:
    """Saves each preflight the import of torch."""
    jobs, teams, pool = app.state.fine_tuning, app.state.teams, ThreadPoolExecutor(1)

    async def check(team, body, **options):
        arguments = jobs.make_record(team, body, **options), teams.store.location, teams.endpoint, False
        return await asyncio.wrap_future(pool.submit(validate, *arguments))

    jobs.check = check


def test_from_an_excel_file_to_a_promoted_model_and_its_answer(browser, tiny_model, tmp_path):  # noqa: F811
    queue, template = InlineQueue(), "fine_tuning.job={train: {learning_rate: 0.02}}"
    check_in_this_process(app := build_console_app(tiny_model, tmp_path / "store", queue, template))
    refusals = ("409 (Conflict)",)  # of the promotions that the test then overrules
    with (
        serving(app, "/team-a") as url,
        visiting(browser, f"{url}/console#key={app.state.secret}", errors=refusals, **LAPTOP) as page,
    ):
        add_file(page)
        start_job(page, epochs=12)
        stop_and_resume(page, queue)
        compare(page)
        promote_and_roll_back(page, queue)
        answer_file_and_export(page)
        for section, text in (("Jobs", "Created"), ("Runs", "Updated"), ("Model registry", "local / tickets")):
            press(page, "link", section)
            see(page, text)
            check_view(page, section.lower().replace(" ", "-"))


def test_the_encoding_and_the_header_row_can_be_picked(browser, tiny_model, tmp_path):  # noqa: F811
    check_in_this_process(app := build_console_app(tiny_model, tmp_path / "store", InlineQueue()))
    rows = "".join(f"Wo ist die Fußmatte {number}?;Rückgabe {number % 2}\r\n" for number in range(12))
    content = f"Hilfe;\r\nKunde;Intern\r\nFrage;Antwort\r\n{rows}".encode("cp1252")
    with serving(app, "/team-a") as url, visiting(browser, f"{url}/console#key={app.state.secret}", **LAPTOP) as page:
        page.locator("input[type=file]").set_input_files({"name": "faq.csv", "mimeType": "text/csv", "buffer": content})
        see(page, "is not UTF-8")
        check_view(page, "encoding")
        page.get_by_label("Encoding").select_option("cp1252")
        see(page, "row 2 is the header")
        check_view(page, "header-row")
        page.get_by_label("Header row").fill("3")
        page.keyboard.press("Tab")
        expect(page.get_by_label("Answer")).to_have_value("Antwort")
        press(page, "button", "Confirm the columns")
        expect(page.locator("pre mark").last).to_contain_text("Rückgabe")


def test_an_uncertain_guess_with_several_inputs_can_be_corrected(browser, tiny_model, tmp_path):  # noqa: F811
    check_in_this_process(app := build_console_app(tiny_model, tmp_path / "store", InlineQueue()))
    rows = "".join(f"Box {n},It is {n} days late.,desk {n % 2},level {n % 3}\n" for n in range(12))
    content = f"title,body,team,priority\n{rows}".encode()
    with serving(app, "/team-a") as url, visiting(browser, f"{url}/console#key={app.state.secret}", **LAPTOP) as page:
        page.locator("input[type=file]").set_input_files({"name": "a.csv", "mimeType": "text/csv", "buffer": content})
        see(page, "Check these columns")
        see(page, "assistant: desk 0")
        check_view(page, "uncertain-columns")
        page.get_by_label("Answer").select_option("priority")
        press(page, "button", "Confirm the columns")
        expect(page.locator("pre mark").last).to_contain_text("level")
        see(page, "body: It is")


def sign_in(page, key: str) -> None:
    expect(page.get_by_label("API key")).to_be_focused()
    page.keyboard.type(key)
    page.keyboard.press("Enter")


def test_keys_empty_states_and_a_hostile_report(browser, tiny_model, tmp_path):  # noqa: F811
    store = FileStore(tmp_path / "store")
    store.put("runs/nightly/job.yaml", b"kind: pipeline\n")
    link = '<a href="../step/report.html">run report</a>'
    script = "<script>document.body.textContent = 'ran'</script><img src='data:,' onerror='document.body.remove()'>"
    store.put("runs/nightly/report.html", f"<h1>nightly</h1>{script}{link}".encode())
    store.put("runs/step/job.yaml", b"kind: train\n")
    app = build_console_app(tiny_model, store.root, InlineQueue(), *write_keys(tmp_path))
    errors = ("401", "inline event handler")
    with serving(app) as url, visiting(browser, f"{url}/console/", errors=errors, **LAPTOP) as page:
        sign_in(page, "wrong")
        see(page, "This key was not accepted")
        check_view(page, "sign-in")
        sign_in(page, "ann")
        for section, text in (("Jobs", "No jobs yet"), ("Your models", "No models yet")):
            press(page, "link", section)
            see(page, text)
        check_view(page, "empty")
        assert page.get_by_role("link", name="Runs").count() == 0
        press(page, "button", "Sign out")
        sign_in(page, "root")
        press(page, "link", "Sweeps")
        see(page, "No sweeps yet")
        press(page, "link", "Pipelines")
        press(page, "link", "nightly")
        expect(page.frame_locator("iframe").get_by_role("heading")).to_have_text("nightly")
        assert page.frames[1].evaluate("origin") == "null"
        page.frame_locator("iframe").get_by_role("link").click()
        see(page, "No report")
        press(page, "link", "YAML")
        see(page, "kind: train")
