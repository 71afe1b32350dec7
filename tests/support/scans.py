"""Runs a partition's read with and without the page kernel."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

from allsource.storage.model.errors import Corrupt
from allsource.storage.reading import reader, runs


class Kernel:
    """Stands in for the package `kernels`, and counts the records that a module's kernel takes. Without a
    module, scans decode every entry."""

    def __init__(self, module=None):
        self.taken = 0
        self._module = module

    def _scan_records(self, *arguments):
        if (result := self._module.scan_records(*arguments)) is not None:
            self.taken += result[0][0]
        return result

    def outcome(self, read, *arguments):
        """What `read` returns, or the text of its `Corrupt`."""
        kernels = SimpleNamespace(IS_NATIVE=self._module is not None, scan_records=self._scan_records)
        with mock.patch.multiple(reader, kernels=kernels), mock.patch.multiple(runs, kernels=kernels):
            try:
                return read(*arguments)
            except Corrupt as error:
                return str(error)
