"""Tools for the tests of the dashboard in Chromium. dashboard.rs runs these on the first host of a cluster.

Their arguments: the skep program, then the directory, the socket and the daemon's PID of each host.
"""

import os
import pathlib
import subprocess
import sys
import time

from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By

PROGRAM, DIRECTORY = sys.argv[1], pathlib.Path(sys.argv[2])
SOCKETS, DAEMONS = sys.argv[3::3], [int(pid) for pid in sys.argv[4::3]]
SCREENSHOTS = os.environ.get("SKEP_SCREENSHOTS")


def skep(*arguments, host=0, token=None, directory=DIRECTORY):
    environment = {**os.environ, "SKEP_TOKEN": token or ""}
    target = ["-H", "https://skep.test", "--tlscacert", "ca.pem"] if token else ["-H", SOCKETS[host]]
    ran = subprocess.run([PROGRAM, *target, *arguments], cwd=directory, env=environment, capture_output=True, text=True, timeout=120)
    assert ran.returncode == 0, ran
    return ran.stdout.strip()


def link_in(lines):
    return next(line.strip() for line in lines if "/login#" in line)


def open_tunnel(stack):
    command = [PROGRAM, "-H", SOCKETS[0], "dashboard", "--no-open"]
    tunnel = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    stack.callback(tunnel.kill)
    return link_in(tunnel.stdout)


def start_browser(stack):
    global browser
    options = webdriver.ChromeOptions()
    for option in ["headless=new", "no-sandbox", "disable-gpu", "disable-dev-shm-usage", "no-proxy-server", "hide-scrollbars",
                   "ignore-certificate-errors", "host-resolver-rules=MAP *.test 127.0.0.1", "window-size=1280,900",
                   f"user-data-dir={DIRECTORY}/browser"]:
        options.add_argument(f"--{option}")
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    browser = webdriver.Chrome(service=Service("/usr/bin/chromedriver"), options=options)
    stack.callback(browser.quit)
    return browser


def find(selector):
    return browser.find_element(By.CSS_SELECTOR, selector)


def text(selector="body"):
    """Returns the visible text of all matching elements."""
    script = "return [...document.querySelectorAll(arguments[0])].filter(it => it.checkVisibility()).map(it => it.innerText)"
    return "\n".join(browser.execute_script(script, selector))


def wait(condition, check):
    deadline = time.monotonic() + 60
    while not check():
        assert time.monotonic() < deadline, f"timed out waiting until {condition}, at {browser.current_url}:\n{text()}"
        time.sleep(0.1)


def see(expected, selector="body"):
    wait(f"{selector} shows {expected!r}", lambda: expected in text(selector))


def follow(selector):
    browser.get(find(selector).get_attribute("href"))


def confirm(selector):
    find(selector).click()
    browser.switch_to.alert.accept()


def cut_headings():
    """Returns the headings that do not fit into their boxes, or that only appear after scrolling sideways."""
    script = """
        const isCut = (heading) => {
            const range = document.createRange();
            range.selectNodeContents(heading);
            const end = range.getBoundingClientRect().right;
            const boxEnd = heading.getBoundingClientRect().right - parseFloat(getComputedStyle(heading).paddingRight);
            const visibleEnd = (heading.closest(".card") ?? document.body).getBoundingClientRect().right;
            return end > Math.min(boxEnd, visibleEnd) + 0.1;
        };
        const cut = [];
        // Few visitors have the font Inter. DejaVu Sans, the default of many Linux systems, is much wider.
        for (const font of ["DejaVu Sans", ""]) {
            document.body.style.fontFamily = font;
            const headings = [...document.querySelectorAll("h1, h2, thead th, figcaption")];
            cut.push(...headings.filter(heading => heading.checkVisibility() && isCut(heading)).map(heading => heading.innerText));
        }
        return cut;
    """
    return browser.execute_script(script)


def screenshot(name, scheme="light", width=1280):
    if not SCREENSHOTS:
        return
    browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": scheme}]})
    size = {"width": width, "height": 300, "deviceScaleFactor": 1, "mobile": False}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    size["height"] = browser.execute_script("return document.documentElement.scrollHeight")
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    time.sleep(0.5)
    browser.save_screenshot(f"{SCREENSHOTS}/{name}.png")
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
