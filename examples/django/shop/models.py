"""The shop's tables."""

from django.db import models


class Seat(models.Model):
    taken: "models.BooleanField[bool, bool]" = models.BooleanField()

    class Meta:
        db_table = "seat"


class Ticket(models.Model):
    seat: "models.IntegerField[int, int]" = models.IntegerField()

    class Meta:
        db_table = "ticket"


class Visit(models.Model):
    seat: "models.IntegerField[int, int]" = models.IntegerField()

    class Meta:
        db_table = "visit"
