"""Remove the API reference's links to internal names. pydoctor writes those links although it hides their pages."""

import re
import sys
from pathlib import Path

folder = Path(sys.argv[1])
pages = {page.name for page in folder.glob("*.html")}
link = re.compile(r'<a [^>]*?href="(txvbcast[\w.]*)[^>]*>(.*?)</a>', re.DOTALL)
for name in pages:
    text = (folder / name).read_text(encoding="utf-8")
    text = link.sub(lambda found: found[0] if found[1] in pages else found[2], text)
    (folder / name).write_text(text, encoding="utf-8")
