"""A minimal SVG writer for shapes with a CSS class and a tooltip."""

import re
from collections.abc import Iterable
from xml.sax.saxutils import escape

#: Characters that XML 1.0 forbids even when escaped.
_FORBIDDEN = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f\ud800-\udfff\ufffe\uffff]")
#: Estimated character width as a fraction of the font size, slightly above the average for a sans-serif font.
_LETTER = 0.56


def plain(text: str) -> str:
    """Escape ``text`` for use in an XML element or attribute."""
    return escape(_FORBIDDEN.sub("\N{REPLACEMENT CHARACTER}", text), {'"': "&quot;"})


def width_of(text: str, size: float) -> float:
    """Estimate the rendered width of ``text`` at font size ``size``."""
    return len(text) * size * _LETTER


def shortened(text: str, width: float, size: float) -> str:
    """Truncate ``text`` with an ellipsis so that it fits ``width``."""
    fitting = int(width / (size * _LETTER))
    return text if len(text) <= fitting else f"{text[: max(0, fitting - 1)]}\N{HORIZONTAL ELLIPSIS}"


class Drawing:
    """An SVG drawing, in which later elements cover earlier ones. ``name`` arguments are CSS classes."""

    def __init__(self) -> None:
        self._elements: list[str] = []

    def line(self, name: str, ends: tuple[float, float, float, float], title: str = "", arrow: str = "") -> None:
        """Draw a straight line. ``arrow`` is the ID of the marker at its end."""
        x1, y1, x2, y2 = ends
        marker = f' marker-end="url(#{arrow})"' if arrow else ""
        self._add("line", name, f'x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}"{marker}', title)

    def rect(self, name: str, x: float, y: float, width: float, height: float, title: str = "", fill: str = "") -> None:
        """Draw a rectangle with its upper left corner at (x, y). ``fill`` overrides the class's fill colour."""
        style = f' style="fill:{fill}"' if fill else ""
        geometry = f'x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{max(0.0, height):.1f}"'
        self._add("rect", name, geometry + style, title)

    def path(self, name: str, points: Iterable[tuple[float, float]], closed: bool = False, title: str = "") -> None:
        """Draw straight lines through ``points``."""
        steps = " L ".join(f"{x:.1f} {y:.1f}" for x, y in points)
        self._add("path", name, f'd="M {steps}{" Z" if closed else ""}"', title)

    def circle(self, name: str, x: float, y: float, radius: float, title: str = "") -> None:
        """Draw a circle centred on (x, y)."""
        self._add("circle", name, f'cx="{x:.1f}" cy="{y:.1f}" r="{radius:.1f}"', title)

    def text(self, name: str, x: float, y: float, text: str, title: str = "") -> None:
        """Draw a line of text with its baseline at ``y``."""
        tooltip = f"<title>{plain(title)}</title>" if title else ""
        self._elements.append(f'<text class="{name}" x="{x:.1f}" y="{y:.1f}">{tooltip}{plain(text)}</text>')

    def begin(self, name: str, title: str = "") -> None:
        """Open a group of elements, which :meth:`end` closes."""
        tooltip = f"<title>{plain(title)}</title>" if title else ""
        self._elements.append(f'<g class="{name}">{tooltip}')

    def end(self) -> None:
        """Close the current group."""
        self._elements.append("</g>")

    def _add(self, kind: str, name: str, attributes: str, title: str) -> None:
        body = f"><title>{plain(title)}</title></{kind}>" if title else "/>"
        self._elements.append(f'<{kind} class="{name}" {attributes}{body}')

    def render(self, width: float, height: float, title: str, style: str, definitions: str) -> str:
        """Return the complete SVG document."""
        head = (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{width:.0f}" height="{height:.0f}" '
            f'viewBox="0 0 {width:.0f} {height:.0f}">'
        )
        parts = [head, f"<title>{plain(title)}</title>", f"<style>{style}</style>", f"<defs>{definitions}</defs>"]
        return "\n".join([*parts, *self._elements, "</svg>", ""])
