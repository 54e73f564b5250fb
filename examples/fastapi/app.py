"""A ticket shop in FastAPI and SQLAlchemy, on PostgreSQL."""

import os
from collections.abc import Iterator
from typing import Annotated

import atone.asgi
import atone.sqlalchemy
import uvicorn
from fastapi import Depends, FastAPI, HTTPException
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

port = os.environ.get("POSTGRES_PORT", "15432")
engine = create_engine(f"postgresql+psycopg://app:app-password@127.0.0.1:{port}/shop", pool_size=4, max_overflow=0)
atone.sqlalchemy.instrument(engine)
app = FastAPI()
app.add_middleware(atone.asgi.ParticipantMiddleware)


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


def get_session() -> Iterator[Session]:
    with Session(engine) as session:
        yield session
        # FastAPI runs this after it has sent the response. The gateway's commit waits for it.
        session.commit()


RequestSession = Annotated[Session, Depends(get_session)]


@app.post("/bookings", status_code=201)
def book(seat: int, session: RequestSession, card: str = "") -> str:
    row = session.get_one(Seat, seat, with_for_update=True)
    if row.taken:
        raise HTTPException(409, "the seat is taken")
    row.taken = True
    session.commit()
    session.add(Ticket(seat=seat))
    # Atone can wait only for a local transaction that has sent a write.
    session.flush()
    if card == "declined":
        raise HTTPException(402, "the card was declined")
    return "booked"


@app.post("/visits", status_code=201)
def visit(seat: int, session: RequestSession) -> None:
    session.add(Visit(seat=seat))
    session.commit()


uvicorn.run(app, host="127.0.0.1", port=int(os.environ.get("PORT", "3000")), access_log=False)
