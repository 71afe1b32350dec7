"""Collects the pages of a read."""

from allsource.config.schema import Limits
from allsource.node.requests.read.pages import Pages
from allsource.storage.reading.entries import RecentEntries


def pages_of(storage):
    return Pages(storage, RecentEntries(storage), Limits())
