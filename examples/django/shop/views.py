"""The shop's routes."""

from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Seat, Ticket, Visit


@require_POST
def book(request: HttpRequest) -> HttpResponse:
    number = int(request.GET["seat"])
    with transaction.atomic():
        seat = Seat.objects.select_for_update().get(id=number)
        if seat.taken:
            return HttpResponse("the seat is taken", status=409)
        seat.taken = True
        seat.save()
    Ticket.objects.create(seat=number)
    if request.GET.get("card") == "declined":
        return HttpResponse("the card was declined", status=402)
    return HttpResponse("booked", status=201)


@require_POST
def visit(request: HttpRequest) -> HttpResponse:
    Visit.objects.create(seat=int(request.GET["seat"]))
    return HttpResponse(status=201)


urlpatterns = [path("bookings", book), path("visits", visit)]
