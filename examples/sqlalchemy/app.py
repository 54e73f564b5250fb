"""A ticket shop in Flask and SQLAlchemy, on MySQL."""

import os

import waitress
from flask import Flask, request
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

import atone  # noqa: F401  (registers the hook)

port = os.environ.get("MYSQL_PORT", "13306")
engine = create_engine(f"mysql+pymysql://app:app-password@127.0.0.1:{port}/shop", pool_size=4, max_overflow=0)
Session = sessionmaker(engine)
app = Flask(__name__)


class Base(DeclarativeBase):
    id: Mapped[int] = mapped_column(primary_key=True)


class Seat(Base):
    __tablename__ = "seat"
    taken: Mapped[bool]


class Ticket(Base):
    __tablename__ = "ticket"
    seat: Mapped[int]


class Visit(Base):
    __tablename__ = "visit"
    seat: Mapped[int]


@app.post("/bookings")
def book() -> tuple[str, int]:
    number = int(request.args["seat"])
    with Session.begin() as session:
        seat = session.get_one(Seat, number, with_for_update=True)
        if seat.taken:
            return "the seat is taken", 409
        seat.taken = True
    with Session.begin() as session:
        session.add(Ticket(seat=number))
    if request.args.get("card") == "declined":
        return "the card was declined", 402
    return "booked", 201


@app.post("/visits")
def visit() -> tuple[str, int]:
    with Session.begin() as session:
        session.add(Visit(seat=int(request.args["seat"])))
    return "", 201


waitress.serve(app, host="127.0.0.1", port=os.environ.get("PORT", "3000"), threads=16)
