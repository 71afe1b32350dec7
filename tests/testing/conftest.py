"""The fixtures that a project gets by enabling the plugin."""

from allsource.testing import allsource_client, allsource_node, allsource_store

__all__ = ["allsource_client", "allsource_node", "allsource_store"]
