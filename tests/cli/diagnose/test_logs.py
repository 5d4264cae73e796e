"""`meshd logs` reads the log of k3s from the state directory."""

from __future__ import annotations

from meshd.cli import main


def test_a_missing_log_is_explained_and_a_present_one_is_tailed(daemon, tmp_path, capfd) -> None:
    words = ["logs", "--k3s", "-n", "2", "--state-dir", str(tmp_path), "--run-dir", str(tmp_path)]
    assert main(words) == 1
    assert "MESH-7020" in capfd.readouterr().err
    assert main(["status", "--run-dir", str(tmp_path)]) == 0
    capfd.readouterr()
    (tmp_path / "k3s").mkdir()
    (tmp_path / "k3s/k3s.log").write_text("one\ntwo\nthree\n")
    assert main(words) == 0
    assert capfd.readouterr().out == "two\nthree\n"
