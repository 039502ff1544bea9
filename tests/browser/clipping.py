"""Find text that the layout has cut off."""

from __future__ import annotations

FIND_CLIPPED = """() => [document.documentElement, ...document.querySelectorAll(
    "#content-main :is(.scroll, section, a, button, summary, input, select, textarea)"
)].filter(element => {
    const box = element.getBoundingClientRect();
    const overflows = !element.matches("input") && element.scrollWidth > element.clientWidth + 1;
    return element.checkVisibility() && (overflows || box.left < 0 || box.right > innerWidth);
}).slice(0, 3).map(element => `${element.tagName}#${element.id}: ${element.scrollWidth} px`)"""
