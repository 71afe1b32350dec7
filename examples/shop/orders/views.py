"""A JSON API. It has no sign-in, which a real shop needs."""

from django.forms import modelform_factory
from django.forms.models import model_to_dict
from django.http import HttpResponse, JsonResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.http import require_POST

from allsource import AllsourceError
from allsource.django import get_client
from orders import services
from orders.models import Customer, Order, Revenue

WAIT_S = 2

CustomerForm = modelform_factory(Customer, fields=["name", "email"])
OrderForm = modelform_factory(Order, fields=["customer", "country", "cents"])


@require_POST
def register(request):
    form = CustomerForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    services.register(form.instance)
    return JsonResponse({"id": form.instance.pk}, status=201)


@require_POST
def forget(request, pk):
    services.forget(get_object_or_404(Customer, pk=pk).pk)
    return HttpResponse(status=202)


@require_POST
def place(request):
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    order = form.instance
    placed = services.place(order)
    return JsonResponse({"id": order.pk, "revenue": revenue_after(placed, order.country)}, status=201)


@require_POST
def pay(request, pk):
    order = get_object_or_404(Order, pk=pk)
    paid = services.close(pk, Order.Status.PAID)
    if paid is None:
        return JsonResponse({"error": "the order is paid or has expired"}, status=409)
    return JsonResponse({"revenue": revenue_after(paid, order.country)})


def revenue_after(appended, country):
    try:
        get_client().group("revenue").wait_for(appended, timeout_s=WAIT_S)
    except AllsourceError:  # the order is committed all the same, so the request must not fail
        return None
    return model_to_dict(Revenue.objects.get(country=country))
