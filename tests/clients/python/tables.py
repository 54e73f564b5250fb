"""What the services with SQLAlchemy share."""

import os

from sqlalchemy import BigInteger, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

INSERT = text("INSERT INTO entry (id) VALUES (:id)")
ADD = text("UPDATE account SET n = n + 1 WHERE id = :id")
POOL = {"pool_size": int(os.environ["POOL_SIZE"]), "max_overflow": 0}


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "entry"
    id: Mapped[int] = mapped_column(BigInteger, primary_key=True)


class Account(Base):
    __tablename__ = "account"
    id: Mapped[int] = mapped_column(primary_key=True)
    n: Mapped[int]
