"""The registry in npm's configuration. The addresses here are only read, never contacted."""

import pytest
from mapreduce.corpora import write

from engine.corpora import npm_config
from engine.corpora.npm_config import registry


def install_npm(tmp_path, script):
    program = tmp_path / "programs" / "npm"
    write(program, f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)


def test_each_level_overrides_the_weaker_ones(tmp_path, monkeypatch):
    def npmrc(path, host):
        return write(f"{tmp_path}/{path}", f"registry=https://{host}.example/\n")

    assert registry() == ("", "")
    usual = npmrc("etc/npmrc", "usual")
    monkeypatch.setattr(npm_config, "USUAL_GLOBAL_FILES", (usual,))
    assert registry() == ("https://usual.example", usual)
    install_npm(tmp_path, "echo https://default.example/")
    assert registry() == ("https://default.example", "npm config")
    place = npmrc("prefix/etc/npmrc", "prefix")
    write("user/.npmrc", f"prefix={tmp_path}/prefix\n")
    assert registry() == ("https://prefix.example", place)
    monkeypatch.setenv("npm_config_globalconfig", place := npmrc("global", "global"))
    assert registry() == ("https://global.example", place)
    place = npmrc("user/.npmrc", "user")
    assert registry() == ("https://user.example", place)
    monkeypatch.setenv("NPM_CONFIG_USERCONFIG", place := npmrc("moved", "moved"))
    assert registry() == ("https://moved.example", place)
    npmrc(".npmrc", "project")
    monkeypatch.setenv("npm_config_registry", "")
    assert registry() == ("https://project.example", ".npmrc")
    monkeypatch.setenv("NPM_CONFIG_REGISTRY", "https://upper.example")
    assert registry() == ("https://upper.example", "NPM_CONFIG_REGISTRY")
    monkeypatch.setenv("npm_config_registry", "https://lower.example")
    assert registry() == ("https://lower.example", "npm_config_registry")


def test_project_file_is_next_to_the_nearest_package_json(tmp_path, monkeypatch):
    write("package.json", "{}")
    write(".npmrc", "registry=https://project.example")
    write("a/b/.npmrc", "registry=https://ignored.example")
    monkeypatch.chdir(tmp_path / "a/b")
    assert registry() == ("https://project.example", "../../.npmrc")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("registry = https://${MY_HOST}/r/", "https://mine.example/r"),
        ('registry="https://a.example"\r\n', "https://a.example"),
        ("registry=https://a.example ; comment", "https://a.example"),
        ("registry=https://a.example\nregistry=https://b.example", "https://b.example"),
        ("; registry=https://a.example\n# registry=https://a.example", ""),
        ("@scope:registry=https://a.example", ""),
        ("[section]\nregistry=https://a.example", ""),
        ("registry=", ""),
    ],
)
def test_npmrc_syntax(tmp_path, monkeypatch, text, expected):
    monkeypatch.setenv("MY_HOST", "mine.example")
    write(".npmrc", text)
    assert registry()[0] == expected


@pytest.mark.parametrize("script", ["echo undefined", "echo https://a.example; exit 1"])
def test_failing_npm_names_no_registry(tmp_path, script):
    install_npm(tmp_path, script)
    assert registry() == ("", "")
