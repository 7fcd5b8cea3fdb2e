"""The file `eviction_history`."""

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.daemon.evictions.history import EvictionHistoryError, load_history, save_history
from pinfold.explain.rules.eviction_backoff import Repeats, Series


def test_saved_history_is_loaded_whole(tmp_path):
    history = {Series("shop", "db", has_run): Repeats(3, 17.5, frozenset("ab")) for has_run in (True, False)}
    assert load_history(tmp_path, FileOps()) == {}
    save_history(tmp_path, FileOps(), history)
    assert load_history(tmp_path, FileOps()) == history


@pytest.mark.parametrize("text", ["", "[]", '{"schema": 2, "series": []}', '{"schema": 1, "series": [{}]}'])
def test_damaged_or_newer_file_is_an_error_that_names_it(tmp_path, text):
    (tmp_path / "eviction_history").write_text(text)
    with pytest.raises(EvictionHistoryError, match="eviction_history cannot be used"):
        load_history(tmp_path, FileOps())
