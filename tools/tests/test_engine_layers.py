"""The check of the engine's layers finds an upward import or a cycle, however the path is written."""

import pytest

from tools import engine_layers


@pytest.fixture
def problems(tmp_path):
    def of(files):
        for name, source in {"lib.rs": "", "high.rs": "", "left.rs": "", "right.rs": "", **files}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(source, encoding="utf-8")
        return list(engine_layers.problems(tmp_path, ("high", "left right")))

    return of


@pytest.mark.parametrize(
    ("file", "source"),
    [
        ("left.rs", "use crate::high::Thing;"),
        ("left.rs", "pub use crate::high::*;"),
        ("left.rs", "use crate::{right::{self, A as B}, high as other,};"),
        ("left.rs", "use super::high;"),
        ("left.rs", "use self::super::high;"),
        ("left/mod.rs", "use super::{high::Thing};"),
        ("left/inner.rs", "pub(crate) use super::super::high::Thing;"),
        ("left/inner.rs", "use super::{super::high::Thing, Own};"),
        ("left.rs", 'fn f() -> u8 { g(\'"\', "//", crate::high::size::<u8>()) }'),
        ("left.rs", "fn f<'a>(x: &'a <u8 as crate::high::Trait>::Of) {}"),
        ("left.rs", "macro_rules! m { () => { $crate::high::f() }; }"),
        ("left.rs", '#[serde(with = "crate::high::codec")] struct A;'),
        ("left.rs", "mod tests { use super::super::high; }"),
        ("left.rs", "mod tests { fn f() {} } use super::high;"),
    ],
)
def test_an_upward_import_is_found(problems, file, source):
    (problem,) = problems({file: source})
    assert problem.startswith(f"{file}: left uses high")


def test_a_cycle_within_a_layer_is_found(problems):
    (problem,) = problems(
        {"left.rs": "use crate::right::A;", "right/b.rs": "fn f() { super::super::left::g() }"}
    )
    assert problem.startswith("cycle: ")
    assert "left.rs uses right" in problem
    assert "right/b.rs uses left" in problem


@pytest.mark.parametrize("source", ["use crate::Thing;", "use super::*;", "use crate as root;"])
def test_a_path_through_the_root_is_rejected(problems, source):
    (problem,) = problems({"lib.rs": "pub use high::Thing;", "left.rs": source})
    assert "name that module" in problem


def test_a_new_module_needs_a_layer(problems):
    (problem,) = problems({"new.rs": "use crate::high;"})
    assert problem.startswith("new: LAYERS")


def test_comments_texts_and_own_modules_are_no_imports(problems):
    left = """
        //! See `crate::high`.
        /* crate::high */
        pub(crate) const A: &str = r#"a " crate::high"#;
        pub(super) mod high {}
        mod tests { use super::high; use super::*; }
    """
    files = {"left.rs": left, "left/a.rs": "use super::high;", "high.rs": "use crate::{left, right};"}
    assert not problems(files)
