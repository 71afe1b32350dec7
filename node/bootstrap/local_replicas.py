"""Re-exports `reconcile.local_replicas` for the modules that import it from here."""

from allsource.node.reconcile.local_replicas import LocalReplicas, founding_copies

__all__ = ["LocalReplicas", "founding_copies"]
