"""The tables of ../../loads.sql."""

from django.db import models


class Noted(models.Model):
    id = models.IntegerField(primary_key=True)
    note = models.CharField(max_length=100)

    class Meta:
        abstract = True


class Author(Noted):
    name = models.CharField(max_length=20, unique=True)

    class Meta:
        db_table = "author"


class Label(Noted):
    class Meta:
        db_table = "label"


class Book(Noted):
    author = models.ForeignKey(Author, models.PROTECT, related_name="books")
    genre = models.CharField(max_length=20)
    labels = models.ManyToManyField(Label, db_table="book_label")

    class Meta:
        db_table = "book"


class Review(Noted):
    book = models.ForeignKey(Book, models.PROTECT, related_name="reviews")

    class Meta:
        db_table = "review"


class Job(Noted):
    book = models.ForeignKey(Book, models.PROTECT)
    state = models.CharField(max_length=20)

    class Meta:
        db_table = "job"


class Payment(Noted):
    state = models.CharField(max_length=20)

    class Meta:
        db_table = "payment"


class CardPayment(Payment):
    payment = models.OneToOneField(Payment, models.CASCADE, parent_link=True, primary_key=True, db_column="id")
    card_note = models.CharField(max_length=100)

    class Meta:
        db_table = "card_payment"


class BankPayment(Payment):
    payment = models.OneToOneField(Payment, models.CASCADE, parent_link=True, primary_key=True, db_column="id")
    bank_note = models.CharField(max_length=100)

    class Meta:
        db_table = "bank_payment"


class Vehicle(Noted):
    state = models.CharField(max_length=20)

    class Meta:
        abstract = True


class Car(Vehicle):
    class Meta:
        db_table = "car"


class Bike(Vehicle):
    class Meta:
        db_table = "bike"


class Receipt(Noted):
    class Meta:
        db_table = "receipt"
