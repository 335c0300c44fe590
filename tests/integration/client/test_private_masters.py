"""A second terminal is told about the master of a running test, but does not select it."""

from __future__ import annotations

import pytest

import lowsuper


def test_launched_master_is_named_only_in_its_project_and_never_selected(tmp_path, monkeypatch):
    monkeypatch.setenv("LOWSUPER_RUNTIME_DIR", str(tmp_path / "run"))
    (tmp_path / "shop" / "tests").mkdir(parents=True)
    (tmp_path / "shop2").mkdir()
    file = tmp_path / "shop" / "services.ini"
    file.write_text("[lowsuper]\nedition = 2\n[daemon:db]\ncommand = sleep 1000\n")

    def refuse(directory, target=None):
        monkeypatch.chdir(tmp_path / directory)
        with pytest.raises(lowsuper.NoMasterError) as caught:
            lowsuper.connect(target)
        return caught.value.message

    with lowsuper.launch(file) as master:
        for text in (refuse("."), refuse("shop"), refuse("shop/tests"), refuse("shop2", str(file))):
            assert master.path in text
            assert "start one" not in text
        assert master.path not in refuse("shop2")
