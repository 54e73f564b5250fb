"""The tables of ../loads.sql."""

from sqlalchemy import Column, ForeignKey, Table
from sqlalchemy.ext.declarative import AbstractConcreteBase
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship


class Base(DeclarativeBase):
    pass


class Noted:
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    note: Mapped[str]


book_label = Table(
    "book_label",
    Base.metadata,
    Column("book_id", ForeignKey("book.id"), primary_key=True),
    Column("label_id", ForeignKey("label.id"), primary_key=True),
)


class Author(Noted, Base):
    __tablename__ = "author"
    name: Mapped[str]
    books: Mapped[list["Book"]] = relationship(back_populates="author")


class Label(Noted, Base):
    __tablename__ = "label"


class Book(Noted, Base):
    __tablename__ = "book"
    author_id: Mapped[int] = mapped_column(ForeignKey("author.id"))
    genre: Mapped[str]
    author: Mapped[Author] = relationship(back_populates="books")
    reviews: Mapped[list["Review"]] = relationship()
    labels: Mapped[list[Label]] = relationship(secondary=book_label)


class Review(Noted, Base):
    __tablename__ = "review"
    book_id: Mapped[int] = mapped_column(ForeignKey("book.id"))


class Job(Noted, Base):
    __tablename__ = "job"
    book_id: Mapped[int] = mapped_column(ForeignKey("book.id"))
    state: Mapped[str]
    book: Mapped[Book] = relationship()


class Payment(Noted, Base):
    __tablename__ = "payment"
    __mapper_args__ = {"polymorphic_on": "kind"}
    kind: Mapped[str]
    state: Mapped[str]


class CardPayment(Payment):
    __tablename__ = "card_payment"
    __mapper_args__ = {"polymorphic_identity": "card"}
    id: Mapped[int] = mapped_column(ForeignKey("payment.id"), primary_key=True)
    card_note: Mapped[str]


class BankPayment(Payment):
    __tablename__ = "bank_payment"
    __mapper_args__ = {"polymorphic_identity": "bank"}
    id: Mapped[int] = mapped_column(ForeignKey("payment.id"), primary_key=True)
    bank_note: Mapped[str]


class Vehicle(AbstractConcreteBase, Base):
    strict_attrs = True
    id: Mapped[int] = mapped_column(primary_key=True)
    state: Mapped[str]
    note: Mapped[str]


class Car(Vehicle):
    __tablename__ = "car"
    __mapper_args__ = {"polymorphic_identity": "car", "concrete": True}


class Bike(Vehicle):
    __tablename__ = "bike"
    __mapper_args__ = {"polymorphic_identity": "bike", "concrete": True}


class Receipt(Noted, Base):
    __tablename__ = "receipt"


Base.registry.configure()
