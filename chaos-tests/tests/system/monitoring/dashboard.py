"""Watches and repairs an application in the dashboard."""

import contextlib
import http.server
import os
import signal
import subprocess
import threading
import time

from chromium import (DAEMONS, DIRECTORY, SOCKETS, confirm, cut_headings, find, follow, link_in, open_tunnel, screenshot, see, skep,
                      start_browser, text, wait)
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.select import Select

MARKUP = "<img src=x id=injected onerror=alert(1)>"

SHOP = """
name: shop
x-base: &base {image: busybox, init: true, stop_grace_period: 1s}
services:
  web:
    <<: *base
    command: sh -c 'httpd -p 8000; while :; do echo "GET /cart/$$RANDOM 200"; echo "POST /orders 201"; sleep 1; done'
    environment: {VERSION: "%s", PASSWORD: hunter2}
    x-routes: [shop.test:8000]
    deploy: {replicas: 3, update_config: {monitor: 1s, delay: 1s}}
  db:
    <<: *base
    command: sleep 999
    hostname: "{{.Node.Hostname}}"
    volumes: [data:/data]
    deploy: {placement: {constraints: [node.hostname==n2]}, update_config: {monitor: 100ms}}
  report: {<<: *base, command: echo done, x-schedule: "0 3 * * *"}
volumes: {data: {}}
"""


def deploy(version, *options):
    (DIRECTORY / "compose.yaml").write_text(SHOP % version)
    skep("up", *options)


def log_in(link):
    browser.get(site)
    see("skep dashboard")
    browser.get(link)
    see("No applications yet")
    screenshot("empty")
    browser.get(link)
    see("already used")


def follow_an_update_and_roll_back():
    browser.get(site)
    deploy("1")
    see("shop.test")
    follow("th a[href='/applications/shop']")
    deploy("2", "--detach")
    see("Rolling out release 2")
    see("updating")
    see("succeeded", "#release-2")
    for number in (2, 1):
        find(f"#release-{number} summary").send_keys(Keys.ENTER)
    see("environment.VERSION", "#release-2")
    see("skep rollback -p shop 1")
    confirm("#release-1 button")
    see("Rolling out release 3")
    screenshot("application")
    see("succeeded", "#release-3")
    assert "environment.VERSION" in text("#release-2"), "an update of the page has closed the release"
    assert skep("exec", "web", "sh", "-c", "echo $VERSION") == "1"


def accept_the_risk_of_a_rollback():
    skep("service", "update", "-d", "--route-rm", "shop.test", "shop_web")
    confirm("#rollback-2 button")
    see("The route shop.test leads to shop_web again", "#risks")
    screenshot("risks")
    find("#accept").click()
    see("succeeded", "#release-4")
    find("#release-4 summary").send_keys(Keys.ENTER)
    see("reopened:shop.test", "#release-4")


def read_the_log_of_a_crashed_task():
    crash = ["--name", "mailer", "--constraint", "node.hostname==n3", "--restart-max-attempts", "2", "--restart-delay", "1s"]
    skep("service", "create", "-d", *crash, "busybox", "sh", "-c", "echo starting; echo cannot reach smtp.example.com:587; exit 3")
    browser.get(site)
    see("its program exited with code 3")
    see("cannot reach smtp.example.com:587", ".problem pre")
    see("failures were within")
    see("%", ".nodes td:last-child")
    screenshot("overview")
    screenshot("phone", "dark", 390)
    follow(".problem a")
    wait("the log has several tasks", lambda: text(".lines").count("starting") > 1)
    follow(".ended a[href$='#log']")
    see("cannot reach", ".lines")
    assert text(".lines").count("starting") == 1
    skep("service", "rm", "mailer")


def search_scale_and_restart():
    browser.get(f"{site}/services/shop_web")
    for expected in ("GET /cart", " n1", " n2", " n3"):
        see(expected, ".lines")
    wait("the chart has the memory", lambda: "iB" in text("figure:nth-child(2) figcaption"))
    time.sleep(float(os.environ.get("SKEP_CHART_SECONDS", 0)))
    screenshot("service", "dark")
    find("body").send_keys("/")
    browser.switch_to.active_element.send_keys("ORDERS")
    wait("the log is filtered", lambda: "orders" in text(".lines mark") and "cart" not in text(".lines"))
    find("#scale input").send_keys(Keys.ARROW_UP, Keys.ENTER)
    see("skep service scale shop_web=4")
    see("4/4")
    # The form follows a change from elsewhere.
    skep("service", "scale", "-d", "shop_web=2")
    see("2/2")
    find("#scale input").send_keys(Keys.ARROW_UP, Keys.ARROW_UP, Keys.ENTER)
    see("4/4")
    browser.get(f"{site}/services/shop_db")
    confirm("#restart button")
    see("shutdown", ".tasks")
    see("running", ".tasks")


def type_in_a_terminal_on_another_node():
    follow("a[href*='/terminal']")
    see("#", ".xterm-rows")
    browser.switch_to.active_element.send_keys("echo on-$(hostname) $((6 * 7))", Keys.ENTER)
    see("on-n2 42", ".xterm-rows")
    screenshot("terminal", "dark")
    for path, expected in [("nodes", "leader"), ("volumes", "shop_data"), ("routes", "valid"), ("jobs", "0 3 * * *"),
                           ("audit-log", "container exec shop_db.1")]:
        browser.get(f"{site}/{path}")
        see(expected)
        screenshot(path)
    errors = [entry for entry in browser.get_log("browser") if entry["level"] == "SEVERE" and "/login" not in entry["message"]]
    assert not errors, errors


def act_with_many_open_windows():
    first = browser.current_window_handle
    for _ in range(4):
        browser.switch_to.new_window("window")
        browser.get(f"{site}/services/shop_web")
        see("GET /cart", ".lines")
    skep("stop", "shop_web")
    os.kill(DAEMONS[0], signal.SIGSTOP)
    find("#scale button").click()
    wait("the button waits", lambda: find("#scale button").value_of_css_property("pointer-events") == "none")
    os.kill(DAEMONS[0], signal.SIGCONT)
    see("is stopped, so no task starts", "#result")
    browser.get(site)
    see("not serving", "#application-shop")
    skep("start", "shop_web")
    for window in set(browser.window_handles) - {first}:
        browser.switch_to.window(window)
        browser.close()
    browser.switch_to.window(first)


def read_logs_and_the_audit_log():
    skep("service", "create", "-d", "--name", "other", "--init", "busybox", "sh", "-c", "echo from elsewhere; sleep 999")
    skep("service", "trigger", "shop_report")
    browser.get(f"{site}/jobs")
    see("succeeded", ".run")
    follow(".dots a")
    wait("the run has its output", lambda: browser.refresh() or "done" in text(".lines"))

    wait("the other service has logged", lambda: "elsewhere" in skep("logs", "other"))
    follow("nav a[href='/logs']")
    find("[name=search]").send_keys("elsewhere")
    Select(find("select")).select_by_visible_text("shop_db")
    see("0 lines", ".histogram b")
    Select(find("select")).select_by_visible_text("All services")
    see("from elsewhere", ".lines")
    skep("service", "rm", "other")

    socket = SOCKETS[0].removeprefix("unix://")
    subprocess.run(["curl", "-sXDELETE", "--unix-socket", socket, "http://skep/configs/missing[1-305]"], capture_output=True, check=True)
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": 390, "height": 800, "deviceScaleFactor": 1, "mobile": False})
    browser.get(f"{site}/audit-log")
    see("failed", "tbody tr:first-child")
    follow("#earlier")
    see("service update shop_web Replicas 2 → 4")
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def read_all_headings_on_a_laptop():
    assert browser.execute_script("return innerWidth") == 1280
    for path in ["", "applications/shop", "services/shop_web", "nodes", "volumes", "routes", "jobs", "history", "audit-log"]:
        browser.get(f"{site}/{path}")
        assert text("h1"), path
        assert not cut_headings(), (path, cut_headings())


def show_markup_as_text():
    skep("service", "create", "-d", "--name", "markup", "busybox", "sh", "-c", f"echo '{MARKUP}'; exit 1")
    for path, selector in [("", ".problem pre"), ("services/markup", ".lines")]:
        browser.get(f"{site}/{path}")
        see(MARKUP, selector)
        assert not browser.find_elements(By.ID, "injected")
    # Even markup that does get into a page cannot run.
    browser.execute_script("document.body.append(Object.assign(document.createElement('script'), {text: 'window.ran = true'}))")
    assert not browser.execute_script("return window.ran")
    skep("service", "rm", "markup")


class EmptyPage(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(b"<body>another site</body>")

    def log_message(self, *_):
        pass


def resist_another_site():
    # Another port of the same name is the worst case: the browser sends the cookie.
    name = site.split("/")[2].split(":")[0]
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    container = skep("service", "ps", "--no-trunc", "-f", "desired-state=running", "--format", "{{.Name}}.{{.ID}}", "shop_db")
    attack = """
        const [site, container, done] = arguments;
        await fetch(`${site}/services/shop_web/scale`, {method: "POST", mode: "no-cors", credentials: "include", body: new URLSearchParams({replicas: 0})}).catch(() => {});
        const frame = document.body.appendChild(Object.assign(document.createElement("iframe"), {src: site}));
        await new Promise(loaded => frame.onload = loaded);
        const socket = new WebSocket(`${site.replace("http", "ws")}/terminal?container=${container}&columns=80&rows=24`);
        [socket.onopen, socket.onerror] = [() => done("open"), () => done("refused")];
    """
    browser.get(f"http://127.0.0.1:{server.server_port}")
    assert browser.get_cookies() == [], "another local server gets the session"
    browser.get(f"http://{name}:{server.server_port}")
    assert browser.execute_async_script(attack, site, container) == "refused"
    browser.switch_to.frame(0)
    assert "Overview" not in text()
    browser.switch_to.default_content()
    assert skep("service", "inspect", "-f", "{{.Spec.Mode.Replicated.Replicas}}", "shop_web") == "4"
    browser.get(site.replace(name, "rebound.test"))
    see("not served under this name")


def notice_a_release_that_was_rolled_back():
    (DIRECTORY / "compose.yaml").write_text((SHOP % "1").replace("httpd -p 8000", "exit 1"))
    skep("up", "--detach")
    states = lambda: sorted(skep("releases", "--format", "{{.Status}}").splitlines())
    wait("the release is rolled back", lambda: states()[:2] == ["current", "failed"])
    browser.get(site)
    see("failed", "#application-shop td:last-child")


def log_in_as_a_viewer_through_a_route():
    browser.get(link_in(skep("dashboard", "--no-open", "--route", "skep.test").splitlines()))
    see("Audit log")
    # A logout also ends the copies of its cookie, and the terminals.
    cookie, first = browser.get_cookies()[0], browser.current_window_handle
    browser.switch_to.new_window("window")
    terminal = browser.current_window_handle
    browser.get("https://skep.test/services/shop_db/terminal")
    see("#", ".xterm-rows")
    browser.switch_to.active_element.send_keys("sleep 777", Keys.ENTER)
    wait("the command runs", lambda: "sleep 777" in skep("exec", "shop_db", "ps"))
    browser.switch_to.window(first)
    find(".bar button").click()
    see("Your token")
    wait("the command has ended", lambda: "sleep 777" not in skep("exec", "shop_db", "ps"))
    browser.switch_to.window(terminal)
    see("The session has ended", ".xterm-rows")
    browser.close()
    browser.switch_to.window(first)
    stolen = ["curl", "-sk", "-HHost: skep.test", f"-b{cookie['name']}={cookie['value']}", "--connect-to", "::127.0.0.1:", "https://skep.test"]
    assert "your session has ended" in subprocess.run(stolen, capture_output=True, text=True, check=True).stdout
    screenshot("login")
    token = skep("user", "add", "support", "--role", "viewer")
    # A link from a colleague survives the login.
    browser.get("https://skep.test/services/shop_web")
    find("#token").send_keys(token, Keys.ENTER)
    see("support")
    see("GET /cart", ".lines")
    assert not any(word in text() for word in ("Terminal", "skep restart", "Audit log")) and "hunter2" not in browser.page_source
    restart = "fetch('/services/shop_web/restart', {method: 'POST'}).then(response => arguments[0](response.status))"
    assert browser.execute_async_script(restart) == 403
    browser.get("https://skep.test/services/shop_web/terminal")
    see("support", ".xterm-rows")

    (DIRECTORY / "ca.pem").write_text(skep("route", "ca"))
    (DIRECTORY / "hosts").write_text("127.0.0.1 localhost skep.test\n")
    subprocess.run(["mount", "--bind", DIRECTORY / "hosts", "/etc/hosts"], check=True)
    assert "shop_web" in skep("status", token=token)

    browser.get("https://skep.test")
    see("shop.test")
    skep("user", "rm", "support")
    see("Your token")


def shows_green():
    return browser.execute_script("""
        const value = (element, name) => getComputedStyle(element).getPropertyValue(name);
        return [...document.querySelectorAll("#live .good")].some((mark) => value(mark, "--tone") === value(document.body, "--good"));
    """)


def lose_managers_while_looking():
    browser.get(site)
    # This note takes the place of "No problems".
    see("This volume has no backup: shop_data")
    os.kill(DAEMONS[2], signal.SIGKILL)
    see("ode n3 is down")
    assert shows_green()
    os.kill(DAEMONS[1], signal.SIGSTOP)
    see("cannot reach a leader")
    assert not shows_green()
    screenshot("stale")
    os.kill(DAEMONS[1], signal.SIGCONT)
    wait("the notice is gone", lambda: "cannot reach a leader" not in text())
    os.kill(DAEMONS[0], signal.SIGSTOP)
    see("No connection to the cluster")
    assert "shop.test" in text()
    os.kill(DAEMONS[0], signal.SIGCONT)
    wait("the notice is gone", lambda: "No connection" not in text())


def use_the_route_without_a_manager_until_the_session_expires():
    browser.get("https://skep.test/login")
    find("#token").send_keys(skep("user", "add", "night", "--role", "admin", "--expires", "20s"), Keys.ENTER)
    see("ode n3 is down")
    see("Your token")


with contextlib.ExitStack() as cleanup:
    first_link = open_tunnel(cleanup)
    browser, site = start_browser(cleanup), first_link.split("/login")[0]
    log_in(first_link)
    follow_an_update_and_roll_back()
    accept_the_risk_of_a_rollback()
    read_the_log_of_a_crashed_task()
    search_scale_and_restart()
    type_in_a_terminal_on_another_node()
    act_with_many_open_windows()
    read_logs_and_the_audit_log()
    read_all_headings_on_a_laptop()
    show_markup_as_text()
    resist_another_site()
    notice_a_release_that_was_rolled_back()
    log_in_as_a_viewer_through_a_route()
    lose_managers_while_looking()
    use_the_route_without_a_manager_until_the_session_expires()
