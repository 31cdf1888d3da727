"""Importing optional packages."""

import sys

from preftune.utils.packages import import_package


def test_bitsandbytes_cannot_load_kernels_from_the_hub_when_it_is_imported(tmp_path, monkeypatch):
    (tmp_path / "kernels.py").write_text("")
    (tmp_path / "bitsandbytes.py").write_text("try:\n    import kernels\nexcept ImportError:\n    kernels = None\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)  # so that the real module is restored afterwards
    del sys.modules["bitsandbytes"]
    kernels_before = sys.modules.get("kernels")
    assert import_package("bitsandbytes").kernels is None
    assert sys.modules.get("kernels") is kernels_before
