"""How the nodes' reports add up to a namespace's size and rates."""

import msgspec
import pytest

from allsource.node.namespaces.usage import ReplicaSizes, Report, Total, Traffic, Usage, totals
from allsource.storage.model.stream_names.namespaces import Namespace

SHOP = Namespace("shop", ("shop-",))


def report(*replicas, prefix="shop-", provisional=(), events_per_s=0.0):
    """Each replica is a partition, a log index and a size."""
    rows = [
        ReplicaSizes(partition, index, [size], list(provisional)) for partition, index, size in replicas
    ]
    return Report([prefix], rows, {"shop": Traffic(events_per_s)})


def total(*recent, old=(), partitions=2, namespace=SHOP):
    reports = [(each, True) for each in recent] + [(each, False) for each in old]
    return totals([namespace], reports, partitions)[0]


def test_each_partition_counts_once_from_the_replica_that_has_come_furthest():
    found = total(report((0, 9, 10), (1, 4, 200)), report((0, 7, 50), (1, 5, 100)), report((0, 0, 0)))
    assert found[:2] == (110, False)


def test_a_lost_node_counts_only_where_no_other_replica_reports():
    lost = report((0, 99, 1000), (1, 5, 200), events_per_s=7.0)
    found = total(report((0, 9, 10), events_per_s=1.0), report(events_per_s=2.0), old=[lost])
    assert found == Total(210, False, Traffic(3.0))


def test_a_new_replica_that_is_still_counting_does_not_lower_the_size():
    new = report((0, 9, 1), provisional=[0])
    assert total(new, report((0, 8, 500)), partitions=1)[:2] == (500, False)
    assert total(new, partitions=1)[:2] == (1, True)


def test_the_size_is_provisional_without_a_partition_or_with_other_prefixes():
    assert total(report((0, 1, 10)), report((1, 1, 20), prefix="other-"))[:2] == (10, True)


def test_a_peer_that_does_not_know_a_new_prefix_yet_counts_for_the_others():
    wider = SHOP._replace(prefixes=("shop-", "cart-"))
    assert total(report((0, 1, 10), (1, 1, 20)), report((0, 1, 5), prefix="cart-"), namespace=wider)[
        :2
    ] == (35, True)


def test_of_equal_replicas_the_best_scavenged_counts():
    stuck, scavenged = (Report(["shop-"], [ReplicaSizes(0, 9, [10], [], [each])], {}) for each in (700, 50))
    other = Report(["shop-"], [ReplicaSizes(1, 3, [10], [], [4])], {})
    assert total(stuck, scavenged, other).waiting == 54


def test_a_report_of_the_previous_release_has_no_waiting_bytes():
    encoded = msgspec.msgpack.encode([["shop-"], [[0, 1, [10], []]], {}])
    assert total(msgspec.msgpack.decode(encoded, type=Report), partitions=1) == (10, False, Traffic(), 0)


def test_a_report_whose_rows_do_not_match_is_invalid():
    encoded = msgspec.msgpack.encode([["shop-"], [[0, 1, [], []]], {}])
    with pytest.raises(msgspec.DecodeError):
        msgspec.msgpack.decode(encoded, type=Report)


def test_rates_cover_a_minute_and_growth_ten():
    usage = Usage()
    for second in range(700):
        usage.events += 10 if second < 600 else 2
        traffic = usage.traffic(second * 10**6)
        usage.update(second * 10**6, Total(-3 * second if second > 90 else 10**9, False, traffic), None)
    assert (traffic.events_per_s, usage.growth.per_s) == (2, -3)


def test_counting_is_no_growth():
    usage = Usage()
    for second, is_provisional in enumerate([False, False, True, False]):
        usage.update(second * 10**7, Total(10**second, is_provisional, Traffic()), None)
    assert usage.growth.per_s is None


@pytest.mark.parametrize(("quota", "margin"), [(1000, 1 << 20), (1 << 30, (1 << 30) // 20)])
def test_the_margin_begins_at_the_settled_size_and_is_renewed_only_below_the_quota(quota, margin):
    usage = Usage()

    def handlers_max(second, size, is_provisional=False):
        usage.update(second * 10**6, Total(size, is_provisional, Traffic()), quota)
        return usage.handlers_max

    assert [handlers_max(0, quota), handlers_max(4, 2 * quota), handlers_max(6, 2 * quota, True)] == [0] * 3
    later = [handlers_max(7, 3 * quota), handlers_max(60, 9 * quota), handlers_max(99, quota + 1)]
    assert later == [3 * quota + margin] * 3
    assert [handlers_max(100, quota), handlers_max(105, 2 * quota)] == [0, 2 * quota + margin]
