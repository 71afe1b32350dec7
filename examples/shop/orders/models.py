"""`Customer` and `Order` are the source of truth. `Revenue` is a read model of their events."""

import uuid

from django.db import models


class Customer(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    name = models.CharField(max_length=200)
    email = models.EmailField()


class Order(models.Model):
    Status = models.TextChoices("Status", "PLACED PAID EXPIRED")

    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    customer = models.ForeignKey(Customer, null=True, on_delete=models.SET_NULL)
    country = models.CharField(max_length=2)
    cents = models.PositiveIntegerField()
    status = models.CharField(max_length=7, choices=Status.choices, default=Status.PLACED)


class Revenue(models.Model):
    country = models.CharField(primary_key=True, max_length=2)
    orders = models.BigIntegerField(default=0)
    ordered_cents = models.BigIntegerField(default=0)
    paid_cents = models.BigIntegerField(default=0)
