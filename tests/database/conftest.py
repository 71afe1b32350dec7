from tests.support.stores import few_partitions, new_store

__all__ = ["few_partitions", "new_store"]
