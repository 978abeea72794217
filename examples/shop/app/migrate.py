"""Creates the tables. It can run again, and the previous release must work with its result."""

from stores import query

query("""
    CREATE TABLE IF NOT EXISTS orders (
        id serial PRIMARY KEY,
        item text NOT NULL,
        status text NOT NULL DEFAULT 'new'
    )
""", repeatable=True)
print("the database is up to date")
