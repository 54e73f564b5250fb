"""A ticket shop in Flask and psycopg, on PostgreSQL. OpenTelemetry's SQL commenter carries the xid."""

import os

import waitress
from flask import Flask, request
from opentelemetry import trace
from opentelemetry.instrumentation.flask import FlaskInstrumentor
from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from psycopg_pool import ConnectionPool

app = Flask(__name__)
trace.set_tracer_provider(TracerProvider())
FlaskInstrumentor().instrument_app(app)
PsycopgInstrumentor().instrument(enable_commenter=True)

port = os.environ.get("POSTGRES_PORT", "15432")
url = f"postgres://app:app-password@127.0.0.1:{port}/shop"
pool = ConnectionPool(url, min_size=4, open=True)


@app.post("/bookings")
def book() -> tuple[str, int]:
    seat = int(request.args["seat"])
    with pool.connection() as connection:
        taken = connection.execute("UPDATE seat SET taken = true WHERE id = %s AND NOT taken", [seat])
        if taken.rowcount == 0:
            return "the seat is taken", 409
    with pool.connection() as connection:
        connection.execute("INSERT INTO ticket (seat) VALUES (%s)", [seat])
    if request.args.get("card") == "declined":
        return "the card was declined", 402
    return "booked", 201


@app.post("/visits")
def visit() -> tuple[str, int]:
    with pool.connection() as connection:
        connection.execute("INSERT INTO visit (seat) VALUES (%s)", [int(request.args["seat"])])
    return "", 201


waitress.serve(app, host="127.0.0.1", port=os.environ.get("PORT", "3000"), threads=16)
