"""The fixtures that a project gets by enabling the plugin."""

from allsource.testing import allsource_client, allsource_node

__all__ = ["allsource_client", "allsource_node"]
