"""Uses every page of `raft-kv console` in Chromium, as an operator would, against three real members.

RAFT_KV is the program, and RAFT_KV_ENDPOINTS and RAFT_KV_CERT_DIR lead to the cluster. ENDPOINTS are
the ports for etcd clients, and KILL is the process of the first member. If SCREENSHOTS names a
directory, each page is saved there: light, dark and narrow.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import urllib.request

from playwright.sync_api import expect, sync_playwright

RAFT_KV = os.environ["RAFT_KV"]
# Pages update themselves every few seconds, and the machine may be busy.
expect.set_options(timeout=40_000)


def cli(*words):
    done = subprocess.run([RAFT_KV, "--json", *words], capture_output=True, text=True)
    assert done.returncode == 0, (words, done.stderr)
    return json.loads(done.stdout.splitlines()[-1])


def value(key):
    return cli("get", key)["kvs"][0]["value"]


def post(path, message):
    tls = ssl.create_default_context(cafile=os.environ["CA"])
    tls.load_cert_chain(*(f"{os.environ['RAFT_KV_CERT_DIR']}/{name}.pem" for name in ("cert", "key")))
    url = f"https://{os.environ['ENDPOINTS'].split(',')[1]}/v3/{path}"
    with urllib.request.urlopen(url, json.dumps(message).encode(), context=tls) as response:
        return json.load(response)


@contextlib.contextmanager
def console(browser, *options):
    """A page that has logged in to a new console. It must log no error and ask no other site."""
    command = [RAFT_KV, "--json", "console", "--no-browser", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            url = json.loads(process.stdout.readline())["url"]
            page, problems = browser.new_context().new_page(), []
            page.on("pageerror", lambda error: problems.append(error))
            page.on("console", lambda line: "Content Security" in line.text and problems.append(line.text))
            own = (url.split("?")[0], "data:")
            page.on("request", lambda request: request.url.startswith(own) or problems.append(request.url))
            page.goto(url)
            stranger = browser.new_context().new_page()
            assert [stranger.goto(address).status for address in (url, page.url)] == [403, 403]
            stranger.close()
            yield page
            assert not problems, problems
        finally:
            process.terminate()
    expect(page.get_by_role("alert")).to_contain_text("does not respond")
    page.close()


def visit(page, section):
    page.locator("header").get_by_role("link", name=section).click()


def click(page, name):
    main = page.get_by_role("main")
    main.get_by_role("link", name=name, exact=True).or_(main.get_by_role("button", name=name, exact=True)).first.click()


def shows(page, text):
    expect(page.get_by_role("main")).to_contain_text(text)


def rollback_points(page):
    """Creates a point with long texts, and previews an undo point that covers only a prefix."""
    name = "a-long-name-" * 10
    visit(page, "Rollback points")
    page.get_by_label("Name").fill(name)
    page.get_by_label("Comment").fill("a long comment " * 20)
    click(page, "Create a point")
    shows(page, name)

    cli("put", "scratch/key", "value")
    cli("rollback", "to", name, "--prefix", "scratch/")
    shows(page, "Covers only the prefix scratch/")
    look(page, "points")
    assert page.locator("#points .scroll").evaluate("table => table.scrollWidth <= table.clientWidth")
    click(page, "Preview the rollback")
    expect(page.get_by_label("Prefix")).to_have_value("scratch/")


def look(page, name):
    """The page must fit a phone, and have a dark form."""
    backgrounds = set()
    for form, scheme, width in [("narrow", "light", 375), ("dark", "dark", 1280), ("light", "light", 1280)]:
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size({"width": width, "height": 720})
        root = page.locator("html")
        assert root.evaluate("root => root.scrollWidth") <= width, f"{name} is too wide"
        backgrounds.add(page.locator("body").evaluate("body => getComputedStyle(body).backgroundColor"))
        if directory := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=f"{directory}/{name}-{form}.png", full_page=True)
    assert len(backgrounds) == 2


def edit_keys(page):
    cli("put", "app/web", '{"replicas":3,"image":"v1"}')
    cli("put", "app/<script>alert(1)</script>", "</textarea><img src=//example.com>")
    cli("put", "--escaped", r"app/\xff", r"\x00\xff\r")
    visit(page, "Keys")
    click(page, "app/")
    look(page, "keys")
    click(page, "\\xff")
    expect(page.get_by_label("Value")).to_have_value("00 ff 0d")
    visit(page, "Keys")
    page.get_by_label("Key contains").fill("script")
    page.keyboard.press("Enter")
    click(page, "app/<script>alert(1)</script>")
    expect(page.get_by_label("Value")).to_have_value("</textarea><img src=//example.com>")

    click(page, "app/")
    click(page, "web")
    look(page, "key")
    page.get_by_label("Value").fill('{"replicas":0,')
    click(page, "Save")
    shows(page, "not JSON")
    page.get_by_label("Value").fill('{"replicas":0,"image":"v1"}')
    page.get_by_label("Reason").fill("ticket 7")
    click(page, "Save")
    shows(page, re.compile("by client root .*ticket 7"))
    assert value("app/web") == '{"replicas":0,"image":"v1"}'

    # An edit of an outdated value changes nothing, and is not lost.
    cli("put", "app/web", '{"replicas":0,"image":"v2"}')
    page.get_by_label("Value").fill("[1]")
    click(page, "Save")
    shows(page, "has changed since you opened it")
    expect(page.get_by_label("Value")).to_have_value("[1]")
    assert value("app/web") == '{"replicas":0,"image":"v2"}'

    visit(page, "Keys")
    click(page, "New key")
    page.get_by_label("Key", exact=True).fill("app/new")
    page.get_by_label("Value").fill("\nline\n")
    click(page, "Save")
    shows(page, "version 1")
    click(page, "Save")
    shows(page, "version 2")
    assert value("app/new") == "\nline\n"
    click(page, "Delete")
    click(page, "Undo this change")
    click(page, "Undo")
    shows(page, re.compile("undo of revision.*created app/new"))


def revert_changes(page):
    cli("put", "other", "stays")
    visit(page, "History")
    page.get_by_label("Prefix").fill("app/")
    page.get_by_label("Author").fill("root")
    page.get_by_label("Since").fill("soon")
    click(page, "Filter")
    shows(page, "expected a duration")
    page.get_by_label("Since").fill("1h")
    click(page, "Filter")
    shows(page, "keys that start with app/")
    look(page, "history")
    page.get_by_role("listitem").filter(has_text="ticket 7").get_by_role("link").first.click()
    expect(page.locator(".part")).to_have_text(".replicas30")
    look(page, "change")
    click(page, "Undo this change")
    shows(page, "1 key changed again")
    look(page, "undo")
    # A change that arrives after the preview is not overwritten.
    cli("put", "app/web", "unseen")
    click(page, "Overwrite and undo")
    shows(page, "would overwrite later changes")
    page.go_back()
    page.go_back()
    click(page, "Roll back from here")
    shows(page, "This changes 2 keys")
    look(page, "rollback")
    # Only what was previewed is rolled back.
    page.get_by_label("Prefix").fill("app")
    click(page, "Roll back keys that start with app/")
    expect(page.get_by_role("heading", level=1)).to_have_text("Roll back keys that start with app")
    cli("put", "app/web", "later")
    click(page, "Roll back keys that start with app")
    shows(page, "nothing was rolled back")
    assert value("app/web") == "later"
    click(page, "Roll back keys that start with app")
    shows(page, re.compile("rollback from revision.*deleted app/new"))
    assert [value("app/web"), value("other")] == ['{"replicas":3,"image":"v1"}', "stays"]


def show_tasks(page):
    web = cli("state", "create", "service", "web", "--label", "tier=front")["id"]
    for slot in range(3):
        post("raftkv/task/create", {"task": {"id": f"t{slot}", "service": web, "slot": slot, "desired": 512}})
    visit(page, "Tasks and state")
    shows(page, "no manager has assigned it")
    shows(page, re.compile("serviceweb.*by client root"))
    look(page, "tasks")
    cli("task", "desired", "t0", "shutdown")
    shows(page, "its desired state is shutdown")
    shows(page, "0 of 2")
    page.get_by_label("Service, worker or task").fill("t1")
    click(page, "Search")
    shows(page, "No services.")
    click(page, "t1")
    shows(page, "It is not running, because no manager has assigned it")
    look(page, "task")

    # Find the change of a service, and roll it back.
    cli("rollback", "point", "create", "before-back")
    cli("state", "update", "service", "web", "--label", "tier=back")
    click(page, "web")
    shows(page, re.compile("by client root.*front.*back", re.S))
    look(page, "service")
    visit(page, "Rollback points")
    shows(page, "before-back")
    click(page, "Preview the rollback")
    shows(page, "service web")
    shows(page, "last changed by client root")
    rollback_points(page)
    visit(page, "Tasks and state")
    click(page, "web")
    cli("state", "create", "service", "later")
    click(page, "Revert this service from here")
    shows(page, re.compile("back.*front", re.S))
    look(page, "revert")
    click(page, "Revert")
    shows(page, "tier=front")
    cli("state", "show", "service", "later")
    visit(page, "History")
    shows(page, "service web")
    expect(page.get_by_role("main")).not_to_contain_text("_rk/t/")


def rotate_root(page):
    visit(page, "Trust")
    root = page.get_by_role("definition").first
    before = root.inner_text()
    cli("token", "create", "client")
    shows(page, "Uses left")
    cli("ca", "rotate", "--yes", "--detach")
    shows(page, "The root is being replaced")
    look(page, "trust")
    os.kill(int(os.environ["KILL"]), signal.SIGCONT)
    expect(root).not_to_have_text(before)


def main():
    victim = int(os.environ["KILL"])
    with sync_playwright() as playwright:
        quiet = ["--disable-background-networking", "--disable-component-update"]
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=quiet)
        with console(browser) as page:
            shows(page, "3 of 3")
            page.keyboard.press("Tab")
            expect(page.get_by_role("link", name="Skip to the content")).to_be_focused()
            page.keyboard.press("Enter")
            expect(page.get_by_role("main")).to_be_focused()
            edit_keys(page)
            revert_changes(page)
            show_tasks(page)
            visit(page, "Performance")
            memory = page.get_by_role("img", name="Memory")
            expect(memory.locator("polyline[stroke-width='2']")).to_have_count(3)
            look(page, "performance")

            # The rotation waits for a member that is paused.
            visit(page, "Cluster")
            os.kill(victim, signal.SIGSTOP)
            shows(page, re.compile("Leadern[23].*not responding"))
            rotate_root(page)
            visit(page, "Cluster")
            shows(page, "3 of 3")
            os.kill(victim, signal.SIGKILL)
            shows(page, "2 of 3")
            look(page, "cluster")
            visit(page, "Performance")
            expect(page.get_by_text("no data")).to_have_count(1)
        with console(browser, "--read-only") as page:
            visit(page, "Keys")
            click(page, "other")
            shows(page, "stays")
            expect(page.get_by_role("button")).to_have_count(0)
            visit(page, "Cluster")
            shows(page, "2 of 3")


main()
