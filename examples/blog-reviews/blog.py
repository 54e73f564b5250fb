"""A blog on MySQL. A post costs its author a credit. If the review service rejects it, the blog refunds the credit."""

import json
import os
import threading
from typing import Any

import pymysql
import waitress
from flask import Flask, request
from pymysql.cursors import Cursor

import broker

app = Flask(__name__)


def connect() -> "pymysql.Connection[Cursor]":
    port = int(os.environ.get("MYSQL_PORT", "13306"))
    return pymysql.connect(host="127.0.0.1", port=port, user="app", password="app-password", database="shop")


@app.post("/posts")
def create_post() -> tuple[str, int]:
    author, title = request.args["author"], request.args["title"]
    with connect() as connection, connection.cursor() as cursor:
        connection.begin()
        if not cursor.execute("UPDATE author SET credits = credits - 1 WHERE name = %s AND credits > 0", [author]):
            return "the author has no credits\n", 402
        cursor.execute("INSERT INTO post (author, title) VALUES (%s, %s)", [author, title])
        post = cursor.lastrowid
        # The message is committed together with the post, or not at all.
        payload = json.dumps({"post": post, "author": author, "title": title})
        cursor.execute("SELECT atone_publish('posts', %s, %s)", [f"post-{post}", payload])
        connection.commit()
    return f"{post}\n", 201


def compensate(message_id: str, rejection: Any) -> None:
    with connect() as connection, connection.cursor() as cursor:
        connection.begin()
        # A message can arrive twice. Without the barrier, the credit would be refunded twice.
        cursor.execute("SELECT atone_barrier(%s)", [message_id])
        if cursor.fetchone() == ("run",):
            cursor.execute("UPDATE author SET credits = credits + 1 WHERE name = %s", [rejection["author"]])
            cursor.execute("UPDATE post SET withdrawn = TRUE WHERE id = %s", [rejection["post"]])
        connection.commit()


threading.Thread(target=broker.consume, args=("rejections", compensate), daemon=True).start()
waitress.serve(app, host="127.0.0.1", port=os.environ.get("PORT", "3000"))
