"""Collects the pages of a read."""

from allsource.config.schema import Limits
from allsource.storage.reading.answers import Pages
from allsource.storage.reading.entries import RecentEntries


def pages_of(storage):
    return Pages(storage, RecentEntries(storage), Limits())
