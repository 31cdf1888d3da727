"""People judge what the model wrote: rendering adds a form and takes no character away, except Markdown's own signs."""

from __future__ import annotations

import html
import re

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from preftune.app.markdown import render_formulas, render_markdown
from preftune.feedback.new_items import NO_ANSWER
from preftune.language import use_language


def visible(text: str) -> str:
    """What a reader sees of the rendered text; of a drawn formula how it was written."""
    rendered = re.sub(
        r'<math display="\w+" title="([^"]*)">.*?</math>', r"\1", str(render_markdown(text)), flags=re.DOTALL
    )
    numbered = re.sub(r'<li value="(\d+)">', r"<li>\1. ", rendered)
    broken = re.sub(r"<br>\n?|</(?:p|li|h\d|tr|pre)>\n?", "\n", numbered)
    return html.unescape(re.sub(r"<[^>]+>", "", broken)).strip()


FORMULAS = [
    r"\(x_1 * y_1 + x_2 * y_2\)",
    r"\[ \frac{a_{ij}}{b^*} \]",
    r"$a_i$ and $b_i$",
    r"$$\sum_{i=1}^n x_i^* y_i^*$$",
    r"\begin{pmatrix} a_1 & b_1 \\ c_1 & d_1 \end{pmatrix}",
    "\\[\n\\begin{aligned}\na_1 &= b_1 \\\\\n- c_1 &= d_1 \\\\[2pt]\n\\end{aligned}\n\\]",
    "$$\nx\n- 3\n= 7\n$$",
    r"\{1, 2\} \cup \{3\}, 5\% of \$20, 10\,000",
    r"A set is \{x_1, x_2\}. Then x_1*y_1*z_1 = 5*4*3*2*1 = 2**3*15.",
    r"$|a|$ and \(|b|\)",
    r"$x<y$, \(a<b>c\), \(a &lt; b\) and $\text{A&B}$",
]


def test_a_picture_of_the_project_says_what_it_shows() -> None:
    place = f"pictures/{'0a' * 32}.webp"
    assert f'<img src="/{place}" alt="a red boat">' in render_markdown(f"![a red boat]({place})")
    assert f'<img src="/{place}" alt="Picture">' in render_markdown(f"![]({place})")


@pytest.mark.parametrize("text", FORMULAS)
def test_a_formula_keeps_its_characters(text: str) -> None:
    assert visible(text) == text
    assert visible(f"**So** {text}\n\n- and {text}").startswith(f"So {text}")
    assert "<em>" not in render_markdown(text) and "<strong>" not in render_markdown(text)


def test_formulas_in_tables_lists_and_headings() -> None:
    page = render_markdown(
        "# The norm \\(\\|x\\|_2\\)\n\n| norm | value |\n| --- | --- |\n| \\(|x_1|\\) | $\\|y_*\\|$ |\n\n1. \\(a_1\\)\n2. **\\(b_1\\)**"
    )
    assert "<td>" in page and "<h1>" in page and re.search(r"<strong>.*\\\(b_1\\\).*</strong>", page)
    assert all(one in html.unescape(page) for one in (r"\(\|x\|_2\)", r"\(|x_1|\)", r"$\|y_*\|$", r"\(a_1\)"))


@pytest.mark.parametrize(
    "text",
    [
        r"C:\_new\*.txt and \\server\share",
        "Write &lt;b&gt; for <b>, and &amp; for &.",
        "![a chart](chart.png)",
        "See [1].\n\n[1]: https://example.com/source",
        "12\n+ 5\n- 3\n= 14",
        "17\n====\n5\n----",
        "It costs $5, or $6 with **tax**: 3$ less.".replace("**", ""),
        "1. one\n1. one again\n5. five",
        "``` The answer is 42.\n```",
        "```python title=a.py\nx = 1\n```",
        "| a | b |\n| --- | --- |\n| 1 | 2 | three |",
        "private \ue0000\ue000 signs \ue000",
        "a \\\nb",
    ],
)
def test_nothing_that_the_model_wrote_is_lost(text: str) -> None:
    letters = lambda some: re.findall(r"[^\W_]|[\\&;$=]", some)
    assert letters(visible(text)) == letters(text)


def test_what_a_model_thinks_first_is_folded_and_stays_text() -> None:
    page = render_markdown("<think>Is it **7** <b>?</think>\n\nIt is *7*.")
    assert (
        page.startswith('<details class="hint"><summary>')
        and "**7** &lt;b&gt;?&lt;/think&gt;</pre></details><p>It is <em>7</em>.</p>" in page
    )


def test_an_image_is_a_link_with_its_alternative_text() -> None:
    page = render_markdown('![a "red" chart](https://example.com/a&b.png)')
    assert '<a class="image" href="https://example.com/a&amp;b.png"' in page and '>a "red" chart</a>' in html.unescape(
        page
    )
    assert "<img" not in page and visible("![](https://example.com/c.png)") == "![](https://example.com/c.png)"


@pytest.mark.parametrize("sign", ["'", '"'])
def test_a_formula_in_the_title_of_a_link_stays_a_title(sign: str) -> None:
    other = {"'": '"', '"': "'"}[sign]
    page = render_markdown(f"[a](https://example.com {sign}\\({other} onmouseover={other}alert(1){other} \\){sign})")
    assert re.sub(r'="[^"]*"', "", page) == "<p><a href title rel>a</a></p>\n"


def test_formulas_are_drawn() -> None:
    """As MathML of the same structure as the book's: a fraction of a sum over a root, aligned lines, and cases."""
    pytest.importorskip("latex2mathml")
    tags = lambda text: re.findall(r"<(m\w+)", str(render_markdown(text)))
    assert tags(r"$\frac{a_1}{\sqrt{b}}$") == [
        "math",
        "mrow",
        "mfrac",
        "mrow",
        "msub",
        "mi",
        "mn",
        "mrow",
        "msqrt",
        "mrow",
        "mi",
    ]
    assert tags(r"\[\begin{aligned} a &= b \\[2pt] &= c \end{aligned}\]").count("mtr") == 2
    assert tags(r"\(|x| = \begin{cases} x & x > 0 \\ -x & \text{otherwise} \end{cases}\)").count("mtd") == 4
    assert [re.findall('display="(.*?)"', render_markdown(text)) for text in (r"\(x\)", "$x$", r"\[x\]", "$$x$$")] == [
        ["inline"]
    ] * 2 + [["block"]] * 2


@pytest.mark.parametrize(
    "text",
    [
        "It costs $5 and $6.",
        "$20 for me, she paid 30$.",
        "$5 million or 7 million$",
        r"\(\unknown{x}\)",
        r"$\frac{a$",
        r"\(5 % of x\)",
        r"\(\href{javascript:alert(1)}{x}\)",
        r"\(\style{background:url(http://example.com)}{x}\)",
        r"\(\phantom{x}\)",
        r"\(a \\ b\)",
        r"`\(x\)`",
    ],
)
def test_prices_and_what_cannot_be_drawn_whole_stay_as_written(text: str) -> None:
    assert "<math" not in render_markdown(text) and visible(text) == text.strip("`")


def test_a_step_is_as_written_but_for_its_formulas() -> None:
    text = r"- 3 < *4* and \(x_1 < 2\), so \ $5 & $6"
    rendered = re.sub(r'<math display="\w+" title="([^"]*)">.*?</math>', r"\1", str(render_formulas(text)))
    assert html.unescape(re.sub("</?span[^>]*>", "", rendered)) == text and "<em>" not in rendered


def test_a_sum_keeps_its_signs() -> None:
    """They begin a list, whose marks are then the same signs."""
    assert re.findall(r'class="(\w+)"', render_markdown("12\n+ 5\n- 3\n= 14")) == ["plus", "minus"]


def test_markdown_is_still_rendered() -> None:
    text = "# Title\n\nSome **bold**, *soft* and `code_1 * 2 \\(x\\)` text,\nin **两个**词.\n\n- one\n- two\n\n"
    page = re.sub("</?span[^>]*>", "", render_markdown(f"{text}```python\ncost = $a * $b\n```\n\n> said"))
    for part in ("<h1>Title</h1>", "<strong>bold</strong>", "<em>soft</em>", "<code>code_1 * 2 \\(x\\)</code>", "<strong>两个</strong>词",
                 "<blockquote>", "cost = $a * $b", "text,<br>"):  # fmt: skip
        assert part in page, part
    assert page.count("<li") == 2


PIECES = [
    "a", "1", "xy", "两", " ", "\n", "\n\n", "*", "**", "_", "`", "```", "~~", "\\", "\\(", "\\)", "\\[", "\\]", "$", "$$", "#", "# ",
    "- ", "+ ", "1. ", "2) ", "> ", "|", "\n| - |\n", "[", "](", ")", "]: ", "!", "<", ">", "&amp;", "&", "\\begin{cases}", "\\end{cases}",
    "    ", "\t", "=", "---", "\ue000", "<b>", "http://a.b",
]  # fmt: skip


@pytest.mark.long
@seed(0)
@settings(max_examples=500, deadline=None, database=None)
@given(st.lists(st.sampled_from(PIECES), max_size=14).map("".join))
def test_no_letter_is_lost_in_any_text(text: str) -> None:
    letters = lambda some: sorted(re.findall(r"[^\W_]|\\", some))
    rendered = str(render_markdown(text))
    links = "".join(re.findall(r'href="([^"]*)"', rendered))
    missing = letters(text)
    for one in letters(visible(text)):
        assert one in missing, "nothing is added"
        missing.remove(one)
    assert set(missing) <= set(links), "only the address of a link is not in the text"


def test_an_empty_answer_is_named_in_the_reader_s_language() -> None:
    """It is stored in English, and people judge it in theirs."""
    with use_language("zh"):
        assert render_markdown(NO_ANSWER) == render_markdown("（没有回答）")
