"""The delivery delay of reports, by target."""

from pinfold.daemon.publish.reporter import DeliveryStatus
from pinfold.status.series import Counters


def observed_report_delays(counters: Counters) -> tuple[int, float]:
    """Return the count and the sum in seconds of the delays observed for the target `kubernetes`."""
    (values,) = [values for series, values in counters.histograms() if series.name == "pinfold_report_delay_seconds"]
    histogram = values["kubernetes",]
    return sum(histogram.counts), histogram.total


def test_remote_report_delay_is_measured_from_oldest_change() -> None:
    counters, times = Counters(), iter([14.0, 21.0])
    told = DeliveryStatus("kubernetes", counters, lambda: next(times))
    told.record_queued(10.0)
    told.record_queued(12.0)  # a newer report takes the older one's place before it has arrived
    told.record_delivery()
    assert observed_report_delays(counters) == (1, 4.0)
    told.record_queued(20.0)
    told.record_delivery()
    assert observed_report_delays(counters) == (2, 5.0)


def test_resending_unchanged_report_records_no_delay() -> None:
    counters = Counters()
    DeliveryStatus("kubernetes", counters).record_delivery()  # a resync, or a beat
    assert observed_report_delays(counters) == (0, 0.0)
