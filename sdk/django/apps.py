"""The app's configuration, which Django finds by this module's name."""

from __future__ import annotations

from django.apps import AppConfig


class AllsourceConfig(AppConfig):
    """The app has no models: its migration creates the tables that programs without Django create too."""

    name = "allsource.django"
    label = "allsource"
