"""Connections to PostgreSQL and Redis."""

import os
from contextlib import closing
from pathlib import Path

import psycopg2
import redis

queue = redis.Redis.from_url(os.environ["REDIS_URL"])


def query(statement, *values):
    """Runs an SQL statement in its own transaction, and returns its rows."""
    password = Path("/run/secrets/db_password").read_text().strip()
    with closing(psycopg2.connect(os.environ["DATABASE_URL"], password=password)) as db:
        with db, db.cursor() as cursor:
            cursor.execute(statement, values)
            return cursor.fetchall() if cursor.description else []
