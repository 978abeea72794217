"""Connections to PostgreSQL and Redis."""

import os
import time
from contextlib import closing
from pathlib import Path

import psycopg2
import redis

# How long a query waits for the database. A switchover takes a few seconds.
TIMEOUT_SECONDS = 20

# compose.ha.yaml has no Redis.
queue = redis.Redis.from_url(os.environ["REDIS_URL"]) if "REDIS_URL" in os.environ else None


def query(statement, *values, repeatable=False):
    """Runs an SQL statement in its own transaction, and returns its rows after the commit.

    If the connection breaks, the statement may have been committed or not. So it is only sent again
    if it is `repeatable`, as a read is.
    """
    password = Path("/run/secrets/db_password").read_text().strip()
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        is_sent = False
        try:
            with closing(psycopg2.connect(os.environ["DATABASE_URL"], password=password, connect_timeout=2)) as db:
                db.autocommit = True
                cursor = db.cursor()
                is_sent = True
                cursor.execute(statement, values)
                return cursor.fetchall() if cursor.description else []
        except psycopg2.OperationalError:
            if (is_sent and not repeatable) or time.monotonic() > deadline:
                raise
            time.sleep(0.2)
