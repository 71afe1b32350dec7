"""The routes."""

from django.urls import path

from orders import views

urlpatterns = [
    path("customers", views.register),
    path("customers/<uuid:pk>/forget", views.forget),
    path("orders", views.place),
    path("orders/<uuid:pk>/pay", views.pay),
]
