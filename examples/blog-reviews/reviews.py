"""A review service on PostgreSQL. It writes one review for each post, or rejects the post."""

import json
import os
from typing import Any

import psycopg

import broker

URL = f"postgres://app:app-password@127.0.0.1:{os.environ.get('POSTGRES_PORT', '15432')}/shop"


def review(message_id: str, post: Any) -> None:
    # The block is one local transaction.
    with psycopg.connect(URL) as connection:
        # A message can arrive twice. Without the barrier, the post would get two reviews.
        if connection.execute("SELECT atone_barrier(%s)", [message_id]).fetchone() == ("skip",):
            return
        if "spam" in post["title"]:
            rejection = json.dumps({"post": post["post"], "author": post["author"]})
            connection.execute("SELECT atone_publish('rejections', %s, %s)", [f"post-{post['post']}", rejection])
        else:
            connection.execute("INSERT INTO review (post, verdict) VALUES (%s, 'accepted')", [post["post"]])


broker.consume("posts", review)
