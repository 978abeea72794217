"""Gives a cluster a past, and finds last night's crash in the dashboard. The clocks of the hosts begin nine hours behind."""

import concurrent.futures
import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import urllib.parse

from chromium import DAEMONS, DIRECTORY, find, open_tunnel, screenshot, see, skep, start_browser, text, wait
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

OTHERS = """analytics auth blog calendar chat crm docs files forum helpdesk invoices mailer maps metrics search status wiki""".split()
TRACEBACK = r"Traceback (most recent call last):\n  File /app/worker.py, line 41, in charge\nKeyError: currency"
SERVE = "mkdir /www; echo ok >/www/index.html; echo listening on port 8000; exec httpd -f -v -p 8000 -h /www"

FILE = """
name: %(name)s
services:
  web:
    image: busybox
    init: true
    stop_grace_period: 0s
    command: [sh, -c, '%(command)s']
    environment: {VERSION: "%(version)s"}
    x-routes: [{host: %(name)s.test, port: 8000, http_only: true}]
    deploy: {placement: {constraints: [node.hostname==%(node)s]}, update_config: {monitor: 100ms}}
"""


def deploy(name, subject="First version", command=SERVE, node="n1"):
    directory = DIRECTORY / name
    directory.mkdir(exist_ok=True)
    file = FILE % {"name": name, "command": command, "version": subject, "node": node}
    (directory / "compose.yaml").write_text(file if "httpd" in command else file.replace("x-routes", "# x-routes"))
    commit = 'git init -q; git add .; git -c user.name=Test -c user.email=test@example.com commit -qm "$0"'
    subprocess.run(["sh", "-c", commit, subject], cwd=directory, check=True)
    skep("up", "--detach", directory=directory)


def await_release(name):
    wait(f"{name} runs its release", lambda: skep("releases", "-p", name, "--format", "{{.Status}}").split()[0] == "current")


def visit(name):
    subprocess.run(["curl", "-fso", os.devnull, f"-HHost: {name}.test", "http://127.0.0.1"], check=True)


def make_a_past():
    deploy("billing", command=f'trap "printf \\"{TRACEBACK}\\n\\"; exit 1" USR1; ({SERVE}) & wait')
    await_release("billing")
    wait("billing has started", lambda: "listening" in skep("logs", "-p", "billing"))
    skep("kill", "--signal", "USR1", skep("ps", "--quiet"))
    wait("the crash is recorded", lambda: "exited with code 1" in skep("history"))

    # The next morning.
    for directory in sys.argv[2::3]:
        with open(pathlib.Path(directory) / "clock", "r+b") as offset:
            offset.write(bytes(8))
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        list(pool.map(deploy, OTHERS))
    deploy("shop", node="n2")
    deploy("accounts", command="echo cannot open the ledger; exit 2")
    for number in range(10):
        deploy("billing", f"Round the taxes of invoice type {number}")
        await_release("billing")
    await_release("shop")
    for name in ["billing"] * 30 + ["blog"] * 12:
        visit(name)
    os.kill(DAEMONS[1], signal.SIGKILL)


def look(name):
    for scheme, width in [("light", 1440), ("dark", 1440), ("dark", 390)]:
        screenshot(f"{name}-{scheme}-{width}", scheme, width)


def click(selector):
    find(selector).click()


def see_everything_at_once():
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": 1440, "height": 790, "deviceScaleFactor": 1, "mobile": False})
    wait("the outage comes first", lambda: "No task answers shop.test" in find(".problem:first-child").get_attribute("textContent"))
    see("accounts_web", ".problem")
    # A daemon only counts the requests after its first sample, which comes up to 15 s after its start.
    wait("the requests are counted", lambda: visit("billing") or "0 %" in text("#application-billing"))
    see("Round the taxes of invoice type 9", "#application-billing")
    rows = "return [...document.querySelectorAll('#overview tbody tr')].map(row => row.getBoundingClientRect().bottom)"
    bottoms = browser.execute_script(rows)
    assert len(bottoms) == 20 + len(DAEMONS) and max(bottoms) <= 790, bottoms
    look("overview")
    find("body").send_keys("/")
    browser.switch_to.active_element.send_keys("bill")
    wait("the rows are filtered", lambda: text("#applications tbody th") == "billing")
    browser.get(browser.current_url)
    wait("the address has the filter", lambda: text("#applications tbody th") == "billing")


def find_the_traceback_in_two_clicks():
    see("1", "#application-billing .alarming")
    click("#application-billing a.alarming")
    see("billing_web exited with code 1", ".timeline")
    look("history")
    browser.find_element(By.XPATH, "//tr[contains(., 'exited with code 1')]//a").click()
    see("KeyError: currency", ".lines")
    look("crash")


def search_the_logs():
    browser.get(f"{site}/applications/billing")
    see("Round the taxes of invoice type 9 web: environment", "#release-11 summary")
    see("release 11 of billing", ".timeline")
    see("/s", "figcaption")
    look("application")
    click(".u-over")
    see("What happened in this time")
    query = urllib.parse.parse_qs(urllib.parse.urlsplit(browser.current_url).query)
    assert query["service"] == ["billing_web"] and 0 < int(query["until"][0]) - int(query["since"][0]) < 600, query

    browser.find_element(By.LINK_TEXT, "Day").click()
    see("Traceback", ".lines")
    look("logs")
    find("[name=search]").send_keys("keyerror", Keys.ENTER)
    see("1 line", ".histogram b")
    assert text(".lines mark") == "KeyError" and "the lines of node n2 are missing" in text(".notice").lower()
    click(".histogram a rect:last-child")
    wait("the period is that of the bar", lambda: "release 11" not in text(".timeline") and "KeyError" in text(".lines"))
    errors = [entry for entry in browser.get_log("browser") if entry["level"] == "SEVERE"]
    assert not errors, errors


with contextlib.ExitStack() as cleanup:
    make_a_past()
    link = open_tunnel(cleanup)
    browser, site = start_browser(cleanup), link.split("/login")[0]
    browser.get(link)
    see_everything_at_once()
    find_the_traceback_in_two_clicks()
    search_the_logs()
