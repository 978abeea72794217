"""Takes the README's pictures: deploys several applications, and sends them requests for some minutes."""

import contextlib
import http.client
import math
import random
import ssl
import subprocess
import time

from chromium import DIRECTORY, SCREENSHOTS, find, open_tunnel, screenshot, see, skep, start_browser

# Requests are sent for this long before a release, and again after it. The overview averages five minutes.
TRAFFIC_SECONDS = 200

# The name, the replicas, the share of the requests, and the subject of the commit.
APPLICATIONS = [
    ("shop", 3, 40, "Show delivery dates"),
    ("blog", 2, 16, "Add the spring post"),
    ("docs", 2, 9, "Explain refunds"),
    ("helpdesk", 1, 3, "Sort by priority"),
    ("status", 1, 6, "Check the checkout"),
    ("wiki", 1, 2, "Update the theme"),
    ("orders", 1, 14, "Index the orders"),
]

SITE = """
name: %(name)s
services:
  web:
    image: busybox
    init: true
    command: sh -c 'mkdir /www; echo ok >/www/index.html; exec httpd -f -vv -p 8000 -h /www'
    environment: {VERSION: "%(subject)s"}
    x-routes: [%(name)s.test:8000]
    deploy: {replicas: %(replicas)s}
"""

# The tests have no registry, so this service uses the host's Python.
ORDERS = """
name: orders
services:
  api:
    image: busybox
    init: true
    command: [/usr/bin/python3, /api.py]
    configs: [{source: api, target: /api.py}]
    volumes: [db:/db, /usr:/usr:ro, /lib:/lib:ro, /lib64:/lib64:ro]
    x-routes: [orders.test:8000]
  report: {image: busybox, command: echo done, x-schedule: "0 3 * * *"}
volumes: {db: {}}
configs:
  api:
    content: |
      import http.server, sqlite3
      db = sqlite3.connect("/db/orders.sqlite", isolation_level=None)
      db.execute("create table if not exists orders (time)")
      class Orders(http.server.BaseHTTPRequestHandler):
          def do_GET(self):
              db.execute("insert into orders values (datetime())")
              self.send_response(200)
              self.end_headers()
      http.server.HTTPServer(("", 8000), Orders).serve_forever()
"""


def deploy(name, replicas, subject, *options):
    directory = DIRECTORY / name
    directory.mkdir(exist_ok=True)
    file = ORDERS if name == "orders" else SITE % {"name": name, "replicas": replicas, "subject": subject}
    (directory / "compose.yaml").write_text(file)
    commit = 'git init -q; git add .; git -c user.name=Test -c user.email=test@example.com commit -qm "$0"'
    subprocess.run(["sh", "-c", commit, subject], cwd=directory, check=True)
    skep("up", *options, directory=directory)


def connect(name):
    """Returns a connection to the route of an application. No DNS server knows its domain."""
    context = ssl.create_default_context(cadata=skep("route", "ca"))
    connection = http.client.HTTPConnection("127.0.0.1", 443, timeout=30)
    connection.connect()
    connection.sock = context.wrap_socket(connection.sock, server_hostname=f"{name}.test")
    return connection


def send_requests():
    shares = {name: share for name, _, share, _ in APPLICATIONS}
    connections = {name: connect(name) for name in shares}
    end = time.monotonic() + TRAFFIC_SECONDS
    while time.monotonic() < end:
        [name] = random.choices(list(shares), shares.values())
        connections[name].request("GET", "/", headers={"Host": f"{name}.test"})
        connections[name].getresponse().read()
        time.sleep(random.expovariate(12 + 4 * math.sin(time.monotonic() / 40)))


def screenshot_of_charts():
    if not SCREENSHOTS:
        return
    # Give the charts the same margin as the page has.
    charts = find("section:has(.plots)")
    browser.execute_script("arguments[0].style.cssText = 'margin: 0 -20px; padding: 12px 20px'", charts)
    charts.screenshot(f"{SCREENSHOTS}/requests.png")


with contextlib.ExitStack() as cleanup:
    for name, replicas, _, subject in APPLICATIONS:
        deploy(name, replicas, subject)
    skep("backup", "init", DIRECTORY / "backups")
    skep("backup", "now")
    send_requests()
    deploy("shop", 3, "Accept gift cards", "--detach")
    send_requests()

    link = open_tunnel(cleanup)
    browser, site = start_browser(cleanup), link.split("/login")[0]
    browser.get(link)
    see("No problems")
    screenshot("cluster")
    browser.get(f"{site}/routes?name=shop.test")
    see("/s", "figcaption")
    screenshot_of_charts()
