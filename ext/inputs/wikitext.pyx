"""Strip the markup of MediaWiki. `engine/kernels/wikitext.pyi` has the documentation.

There are two passes. `Stripper` reads the source once, without backtracking. It copies opening
markup, such as "{{", to the output like any text, and pushes its position on a stack of fixed size.
At the matching closing markup, it cuts the output back. So markup that is never closed stays as
text, at no extra cost. `Paragraphs` then turns that output into the final text.

The time is linear: two look-aheads of the same kind never scan the same bytes, and a byte of the
output is moved at most once for each entry of the stack.
"""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport uint8_t
from libc.string cimport memchr, memcmp, memcpy, memmove, strlen

import re
from html import unescape
from html.entities import html5
from unicodedata import category

ctypedef const uint8_t *Text

cpdef enum:
    DEPTH_MAX = 128

cdef enum:
    BREAK = 0xFF  # the end of a paragraph; UTF-8 never has this byte
    NAME_BYTES_MAX = 32  # of a tag, an entity or the scheme of a URL
    SWITCH_BYTES_MAX = 100

cdef enum Construct:
    NOTHING, TEMPLATE, TABLE, HTML_TABLE, LINK_TITLE, LINK_LABEL, EXTERNAL_LINK, CONVERSION
    CONSTRUCTS

cdef enum TagAction:
    OTHER_TAG, HIDE, TABLE_TAG, VERBATIM, PREFORMATTED, BLOCK, SPACE, SUPERSCRIPT

cdef struct Opened:
    Construct construct
    uint8_t *start  # where the opening markup is in the output
    uint8_t *label  # where the label of a link begins in the output
    Py_ssize_t braces  # opening braces of a template that are not closed yet
    bint is_in_url

cdef dict TAGS = {
    **dict.fromkeys(
        b"""
        ref references gallery math chem ce timeline imagemap score graph mapframe maplink hiero
        syntaxhighlight source templatedata inputbox categorytree includeonly rt rp style
        """.split(),
        HIDE,
    ),
    **dict.fromkeys(b"li dt dd p div blockquote center hr poem".split(), BLOCK),
    b"table": TABLE_TAG,
    b"nowiki": VERBATIM,
    b"pre": PREFORMATTED,
    b"br": SPACE,
    b"sup": SUPERSCRIPT,
}
cdef frozenset SCHEMES = frozenset(
    b"ftp ftps git gopher http https irc ircs mms nntp redis sftp ssh svn telnet worldwind".split()
)
cdef frozenset SCHEMES_WITHOUT_SLASHES = frozenset(
    b"bitcoin geo magnet mailto news sip sips sms tel urn xmpp".split()
)
cdef frozenset FILE_SUFFIXES = frozenset(
    b"""
    jpg jpeg png svg gif tif tiff webp xcf bmp pdf djvu stl ogg oga ogv opus flac wav mp3 mid midi
    webm mp4 mpg mpeg
    """.split()
)
# A dump does not list the aliases of its namespaces. Files are recognized without theirs.
cdef frozenset HIDDEN_NAMESPACES = frozenset(
    """
    file image category categoria categoría categorie catégorie categuria kadegorie kategori
    kategorie kategorija kategoriya kategoriye kategoria katēggoría katejori kattegerie kattejori
    kaurian saachjrop saachjropp sachjrop törkem ébéonọr кадегар категория категорија санат тоба
    төркөм янз קאטעגאריע رده سانات श्रेणी শ্রেণী ବିଭାଗ വ വി വിഭാഗം വർഗ്ഗം
    ចំណាត់ក្រុម ចំណាត់ថ្នាក់ក្រុម ចំនាត់ថ្នាក់ក្រុម 分类 分類
    """.split()
)
cdef object FILE_WITH_OPTION = re.compile(
    rb"[^|]*\.\w{2,5} *+\|(?:[^|]*+\|){0,4}? *+(?:thumb|thumbnail|frame|[0-9x]++px) *+(?:\||\Z)"
)
# In the language converter, a variant of a text begins like "zh-cn:" or "from=>zh-cn:".
cdef bytes VARIANT = rb"(?:[^:;]{1,200}=>)?\s*+(?:%b)(?:-[a-z]++)*+\s*+:\s*+"
CONVERTED_LANGUAGES = tuple("ban crh gan iu kk ku mni sh shi sr tg tly uz wuu zgh zh".split())
VARIANT %= "|".join(CONVERTED_LANGUAGES).encode()
cdef object FIRST_VARIANT = re.compile(VARIANT, re.I)
cdef object VARIANT_END = re.compile(rb";(?:%b|\s*+\Z)" % VARIANT, re.I)
cdef frozenset SWITCHES_IN_ANY_CASE = frozenset(
    "NOTOC TOC FORCETOC NOEDITSECTION NOGALLERY".split()
)


cdef bytes byte_set(bytes members):
    """Return a lookup table of 256 bytes, with 1 for each of the `members` and 0 for the others."""
    return bytes([byte in members for byte in range(256)])


cdef bytes MARKUP = byte_set(b"\n{}[]<|:")
cdef bytes NOT_IN_TITLE = byte_set(b"\n{}[]<>\xff")
cdef bytes NOT_PLAIN = byte_set(b"\n\t\r'_<&\xff\xc2\xe2\xe3\xef")


# --- bytes ----------------------------------------------------------------------------------------

cdef inline bint is_lower(uint8_t byte) noexcept:
    return c'a' <= byte <= c'z'


cdef inline bint is_letter(uint8_t byte) noexcept:
    return is_lower(byte | 32)


cdef inline bint is_alphanumeric(uint8_t byte) noexcept:
    return is_letter(byte) or c'0' <= byte <= c'9'


cdef inline bint starts_with(Text at, Text end, const char *prefix) noexcept:
    return <size_t>(end - at) >= strlen(prefix) and memcmp(at, prefix, strlen(prefix)) == 0


cdef inline Text find(Text at, Text end, uint8_t byte) noexcept:
    """Return the first position of a byte, or `end`."""
    cdef Text found = <Text>memchr(at, byte, end - at)
    return found if found else end


cdef inline Text skip_run(Text at, Text end, uint8_t byte) noexcept:
    while at < end and at[0] == byte:
        at += 1
    return at


cdef inline Text skip_name(Text at, Text end) noexcept:
    cdef Text limit = at + min(end - at, <Py_ssize_t>NAME_BYTES_MAX)
    while at < limit and is_alphanumeric(at[0]):
        at += 1
    return at


cdef bytes lower_name(Text at, Text end):
    """Return an ASCII name of at most NAME_BYTES_MAX letters and digits in lower case."""
    cdef uint8_t name[NAME_BYTES_MAX]
    cdef Py_ssize_t index
    for index in range(end - at):
        name[index] = at[index] | 32
    return PyBytes_FromStringAndSize(<char *>name, end - at)


cdef uint8_t *allocate(size_t size) except NULL:
    cdef uint8_t *memory = <uint8_t *>PyMem_Malloc(size)
    if memory == NULL:
        raise MemoryError
    return memory


# --- the XML of a dump ----------------------------------------------------------------------------

def find_tags(bytes data not None, bytes tag not None):
    cdef Text first = data
    cdef Text end = first + len(data)
    cdef Text wanted = tag
    cdef Text at = find(first, end, wanted[0])
    cdef Py_ssize_t size = len(tag)
    cdef list positions = []
    if size < 2:
        raise ValueError("a tag has at least two bytes")
    while end - at >= size:
        if at[1] == wanted[1] and memcmp(at, wanted, size) == 0:
            positions.append(at - first)
        at = find(at + 1, end, wanted[0])
    return positions


cdef bint needs_xml_parser(Text at, Py_ssize_t size) noexcept:
    cdef uint8_t byte, found = 0
    cdef Py_ssize_t index
    for index in range(size):  # without branches, so that the compiler uses vectors
        byte = at[index]
        found |= (byte == c'<') | ((byte < c' ') & (byte != c'\n') & (byte != c'\t'))
    return found


def unescape_xml(bytes data not None):
    cdef Text at = data
    cdef Text end = at + len(data)
    cdef Text entity
    if needs_xml_parser(at, len(data)):
        return None
    cdef uint8_t *first = allocate(len(data))
    cdef uint8_t *out = first
    try:
        while True:
            entity = find(at, end, c'&')
            memcpy(out, at, entity - at)
            out += entity - at
            if entity == end:
                return PyBytes_FromStringAndSize(<char *>first, out - first)
            if starts_with(entity, end, b"&lt;"):
                out[0], at = c'<', entity + 4
            elif starts_with(entity, end, b"&gt;"):
                out[0], at = c'>', entity + 4
            elif starts_with(entity, end, b"&quot;"):
                out[0], at = c'"', entity + 6
            elif starts_with(entity, end, b"&amp;"):
                out[0], at = c'&', entity + 5
            else:
                return None
            out += 1
    finally:
        PyMem_Free(first)


# --- parts of the markup --------------------------------------------------------------------------

cdef Text find_tag_end(Text at, Text end) noexcept:
    """Return the position after a tag whose name ends at `at`, or NULL if it is no tag."""
    if at == end or at[0] not in b"> /\t\n":
        return NULL
    while at < end and at[0] != c'<':
        if at[0] == c'>':
            return at + 1
        at += 1
    return NULL


cdef Text find_end_tag(Text at, Text end, bytes name) noexcept:
    """Find the next tag called `name`. Return its position if it is an end tag, or else NULL."""
    cdef Text wanted = name
    cdef Py_ssize_t index, size = len(name)
    cdef bint is_end
    while True:
        at = find(at, end, c'<')
        if end - at < size + 3:
            return NULL
        is_end = at[1] == c'/'
        at += 1 + is_end
        index = 0
        while index < size and at[index] | 32 == wanted[index]:
            index += 1
        if index == size and not is_alphanumeric(at[size]):
            return at - 2 if is_end and find_tag_end(at + size, end) else NULL


cdef Text skip_comment(Text at, Text end) noexcept:
    at += 4
    while not starts_with(at, end, b"-->"):
        if at == end:
            return end
        at = find(at + 1, end, c'-')
    return at + 3


cdef Text skip_scheme(Text at, Text end) except? NULL:
    """Return the position after the scheme and slashes of a URL at `at`, or NULL if it is none."""
    cdef Text colon = skip_name(at, end)
    cdef Text rest = NULL
    if starts_with(colon, end, b"://"):
        scheme = lower_name(at, colon)
        if scheme in SCHEMES or scheme in SCHEMES_WITHOUT_SLASHES:
            rest = colon + 3
    elif starts_with(colon, end, b":") and lower_name(at, colon) in SCHEMES_WITHOUT_SLASHES:
        rest = colon + 1
    return rest if rest and rest < end and rest[0] not in b" \n[]" else NULL


cdef Text skip_url(Text at, Text end) noexcept:
    while at < end and at[0] not in b' \n[]<>"':
        if at[0] in b"{}'" and at + 1 < end and at[1] == at[0]:
            break
        at += 1
    return at


cdef bint is_language_code(Text at, Text end) noexcept:
    """Return whether a prefix of a title looks like `de`, `zh-min-nan` or `simple`."""
    cdef Text hyphen = find(at, end, c'-')
    if end - at == 6 and starts_with(at, end, b"simple"):
        return True
    if not 2 <= hyphen - at <= 3 or end[-1] == c'-':
        return False
    while at < end and (is_lower(at[0]) or at[0] == c'-'):
        at += 1
    return at == end


cdef bint has_file_suffix(Text at, Text end) except -1:
    cdef Text suffix = end
    while suffix > at and end - suffix < 4 and is_alphanumeric(suffix[-1]):
        suffix -= 1
    return suffix > at and suffix[-1] == c'.' and lower_name(suffix, end) in FILE_SUFFIXES


# --- stripping ------------------------------------------------------------------------------------

@cython.final
@cython.internal
cdef class Stripper:
    """First pass: removes templates, tables, links, comments, and the markup of lists and headings.
    It never writes more bytes than it has read."""

    cdef tuple hidden
    cdef bint converts
    cdef Text first
    cdef uint8_t *first_out
    cdef Text at
    cdef Text end
    cdef uint8_t *out
    cdef uint8_t *heading  # where the current line begins in the output, if it begins with "="
    cdef bint is_list_item
    cdef bint is_term  # inside the term of a definition list, which ends at a colon
    cdef int depth
    cdef Opened stack[DEPTH_MAX]
    cdef int open_counts[<int>CONSTRUCTS]

    cdef int run(self) except -1:
        cdef Text is_markup = MARKUP
        cdef Text at
        cdef Text end = self.end
        cdef uint8_t *out
        self.begin_line()
        while True:
            at, out = self.at, self.out
            while at < end and not is_markup[at[0]]:
                out[0] = at[0]
                at += 1
                out += 1
            self.at, self.out = at, out
            if at == end:
                self.end_heading()
                return 0
            if at[0] == c'|':
                self.read_bar()
            elif at[0] == c'\n':
                self.end_line()
                self.begin_line()
            elif at[0] == c'[':
                self.read_opening_bracket()
            elif at[0] == c']':
                self.read_closing_bracket()
            elif at[0] == c'{':
                self.read_opening_brace()
            elif at[0] == c'}':
                self.read_closing_brace()
            elif at[0] == c'<':
                self.read_tag()
            else:
                self.read_colon()

    # --- the output and the stack ---

    cdef inline bint sees(self, const char *markup) noexcept:
        return starts_with(self.at, self.end, markup)

    cdef inline void copy(self, Py_ssize_t size) noexcept:
        memcpy(self.out, self.at, size)
        self.at += size
        self.out += size

    cdef inline void put(self, uint8_t byte) noexcept:
        self.out[0] = byte
        self.out += 1

    cdef inline void keep_only(self, uint8_t *start, Text kept, Text kept_end) noexcept:
        """Replace the output from `start` on with its part from `kept` to `kept_end`."""
        memmove(start, kept, kept_end - kept)
        self.drop_from(start)
        self.out += kept_end - kept

    cdef inline void drop_from(self, uint8_t *start) noexcept:
        self.out = start
        if self.heading and self.heading >= start:
            self.heading = NULL

    cdef inline Construct innermost(self) noexcept:
        return self.stack[self.depth - 1].construct if self.depth else NOTHING

    cdef Opened *push(self, Construct construct) noexcept:
        """Push a construct that begins at the current end of the output. If the stack is full, drop
        its outer half first."""
        cdef int index, half = DEPTH_MAX // 2
        cdef Opened *opened
        if self.depth == DEPTH_MAX:
            for index in range(half):
                self.open_counts[<int>self.stack[index].construct] -= 1
                self.stack[index] = self.stack[half + index]
            self.depth = half
        opened = &self.stack[self.depth]
        opened.construct, opened.start, opened.is_in_url = construct, self.out, False
        self.depth += 1
        self.open_counts[<int>construct] += 1
        return opened

    cdef inline Opened pop(self) noexcept:
        self.depth -= 1
        self.open_counts[<int>self.stack[self.depth].construct] -= 1
        return self.stack[self.depth]

    cdef inline bint is_open(self, Construct construct) noexcept:
        return self.open_counts[<int>construct] > 0

    cdef inline Opened close(self, Construct construct) noexcept:
        """Pop and return the innermost `construct`, which must be open, and drop all inside it."""
        while self.innermost() != construct:
            self.pop()
        return self.pop()

    # --- lines: tables, lists and headings ---

    cdef void begin_line(self) noexcept:
        cdef Text mark
        cdef Text end = self.end
        while self.sees(b"<!--"):
            self.at = skip_comment(self.at, end)
        mark = self.at
        while mark < end and mark[0] in b" \t:":
            mark += 1
        if starts_with(mark, end, b"{|"):
            self.push(TABLE)
            self.at = mark + 2
            self.put(c'\n')  # if the table is not closed, this line is removed like its rows
            self.put(c'|')
        elif self.is_open(TABLE) and starts_with(mark, end, b"|}"):
            if not starts_with(mark, end, b"|}}"):
                self.drop_from(self.close(TABLE).start)
                self.at = mark + 2
                self.put(c'\n')
        elif self.sees(b"="):
            self.heading = self.out
        elif self.sees(b"----"):
            self.at = skip_run(self.at, end, c'-')
            self.put(BREAK)
        else:
            while self.at < end and self.at[0] in b"*#:;":
                self.is_list_item = True
                self.is_term |= self.at[0] == c';'
                self.at += 1
                self.put(BREAK)

    cdef void end_line(self) noexcept:
        while self.innermost() in (LINK_TITLE, EXTERNAL_LINK):
            self.pop()
        self.end_heading()
        self.at += 1
        self.put(BREAK if self.is_list_item else c'\n')
        self.is_list_item = self.is_term = False

    cdef void end_heading(self) noexcept:
        cdef uint8_t *left = self.heading
        cdef uint8_t *right = self.out
        if left == NULL or (self.depth and self.stack[self.depth - 1].start > left):
            return
        self.heading = NULL
        while right > left and right[-1] != c'=':
            right -= 1
        while right - left > 2 and left[0] == c'=' and right[-1] == c'=':
            left[0] = right[-1] = BREAK
            left += 1
            right -= 1

    # --- templates ---

    cdef void read_opening_brace(self) noexcept:
        cdef Py_ssize_t braces = skip_run(self.at, self.end, c'{') - self.at
        if braces > 1:
            self.push(TEMPLATE).braces = braces
        elif self.converts and self.out > self.first_out and self.out[-1] == self.at[-1] == c'-':
            self.push(CONVERSION).start = self.out - 1
        self.copy(braces)

    cdef int read_closing_brace(self) except -1:
        cdef Opened template
        cdef int braces
        if self.innermost() == CONVERSION and self.sees(b"}-"):
            return self.end_conversion(self.pop().start)
        if not (self.is_open(TEMPLATE) and self.sees(b"}}")):
            self.copy(1)
            return 0
        template = self.close(TEMPLATE)
        braces = 3 if template.braces > 2 and self.sees(b"}}}") else 2
        self.at += braces
        template.braces -= braces
        self.drop_from(template.start + template.braces)
        if template.braces > 1:
            self.push(TEMPLATE)[0] = template
        elif template.is_in_url:
            self.read_url(self.at)
        else:
            self.put(c' ')  # the template may stand for a dash between two words
        return 0

    cdef int end_conversion(self, uint8_t *start) except -1:
        """Replace a rule of the language converter, "-{flags|text}-", by the first variant of its
        text, or by nothing if the flags make it invisible."""
        cdef Text text = start + 2
        cdef Text end = self.out
        cdef Text bar = find(text, end, c'|')
        cdef set flags = set()
        if bar < end:
            flags = set(text[:bar - text].replace(b";", b" ").split())
            text = bar + 1
        if b"R" not in flags:  # which stands for raw text
            rule = text[:end - text]
            if flags == {b"T"} or not flags.isdisjoint((b"H", b"-", b"N")):
                end = text
            elif first := FIRST_VARIANT.match(rule):
                if later := VARIANT_END.search(rule, first.end()):
                    end = text + <Py_ssize_t>later.start()
                text += <Py_ssize_t>first.end()
        self.keep_only(start, text, end)
        self.at += 2
        return 0

    # --- links ---

    cdef int read_opening_bracket(self) except -1:
        cdef Text url
        if self.sees(b"[[") and not self.find_url(self.at + 2):
            self.push(LINK_TITLE)
            self.copy(2)
            return 0
        url = self.find_url(self.at + 1) if self.innermost() != EXTERNAL_LINK else NULL
        if url:
            self.push(EXTERNAL_LINK)
            self.put(c'[')
            self.read_url(url)
        else:
            self.copy(1)
        return 0

    cdef Text find_url(self, Text at) except? NULL:
        return at + 2 if starts_with(at, self.end, b"//") else skip_scheme(at, self.end)

    cdef void read_url(self, Text start) noexcept:
        """Skip a URL from `start` to its end. If it contains a template, stop there and open the
        template; `read_closing_brace` then skips the rest."""
        self.at = skip_url(start, self.end)
        if self.sees(b"{{"):
            self.read_opening_brace()
            self.stack[self.depth - 1].is_in_url = True
        elif self.innermost() == EXTERNAL_LINK:
            self.at += self.sees(b" ")
        else:  # punctuation after a URL belongs to the sentence
            while self.at > start and self.at[-1] in b",;.:!?)":
                self.at -= 1
            while self.sees(b":"):
                self.copy(1)

    cdef int read_colon(self) except -1:
        """Handle a colon. If it follows the scheme of a bare URL, remove the URL, whose scheme is
        already in the output. If it ends the term of a definition list, end the paragraph."""
        cdef Text scheme = self.at
        cdef Text url = NULL
        cdef Construct innermost = self.innermost()
        if innermost != LINK_TITLE and innermost != EXTERNAL_LINK:
            while scheme > self.first and is_alphanumeric(scheme[-1]):
                scheme -= 1
            url = skip_scheme(scheme, self.end)
        if url and url > self.at:
            self.out -= self.at - scheme
            self.read_url(url)
        elif self.is_term and innermost == NOTHING:
            self.is_term = False
            self.at += 1
            self.put(BREAK)
        else:
            self.copy(1)
        return 0

    cdef inline void read_bar(self) noexcept:
        cdef uint8_t *start
        if self.innermost() == LINK_TITLE:
            start = self.pop().start
            if self.is_title(start + 2):
                self.push(LINK_LABEL).start = start
                self.stack[self.depth - 1].label = self.out + 1
        self.copy(1)

    cdef bint is_title(self, Text at) noexcept:
        """Return whether the output from `at` on may be the title of a page."""
        cdef Text is_forbidden = NOT_IN_TITLE
        while at < self.out and not is_forbidden[at[0]]:
            at += 1
        return at == self.out

    cdef int read_closing_bracket(self) except -1:
        cdef Opened link
        cdef Construct innermost = self.innermost()
        if innermost == EXTERNAL_LINK:
            link = self.pop()
            self.keep_only(link.start, link.start + 1, self.out)
            self.at += 1
        elif innermost == LINK_TITLE:
            link = self.pop()
            if self.sees(b"]]") and self.is_title(link.start + 2):
                self.end_link(link.start, self.out, NULL)
        elif self.is_open(LINK_LABEL) and self.sees(b"]]"):
            link = self.close(LINK_LABEL)
            self.end_link(link.start, link.label - 1, link.label)
        else:
            self.copy(1)
        return 0

    cdef int end_link(self, uint8_t *start, Text title_end, Text label) except -1:
        cdef Text title = skip_run(start + 2, title_end, c' ')
        while title_end > title and title_end[-1] == c' ':
            title_end -= 1
        if self.is_hidden(title, title_end, label != NULL):
            self.drop_from(start)
        elif label and self.at[-1] != c'|':
            self.keep_only(start, label, self.out)
        else:
            self.keep_only(start, skip_run(title, title_end, c':'), title_end)
        self.at += 2
        return 0

    cdef bint is_hidden(self, Text title, Text end, bint has_label) except -1:
        """Return whether a link is to a file, a category, or the article in another language."""
        cdef Text colon = find(title, end, c':')
        if colon == end or colon == title:
            return False
        cdef str prefix = PyUnicode_DecodeUTF8(<const char *>title, colon - title, "replace")
        if has_label and len(prefix) <= 3 and prefix.islower():  # a link to another wiki
            return False
        if is_language_code(title, colon) or has_file_suffix(colon, end):
            return True
        prefix = prefix.replace("_", " ").strip().lower()
        if prefix in self.hidden or prefix in HIDDEN_NAMESPACES:
            return True
        return has_label and FILE_WITH_OPTION.match(colon[:self.out - colon]) is not None

    # --- tags ---

    cdef int read_tag(self) except -1:
        """Handle a "<" that begins a comment or one of the `TAGS`. Any other tag is copied, and
        `Paragraphs` removes it later."""
        if self.sees(b"<!--"):
            self.at = skip_comment(self.at, self.end)
            return 0
        cdef bint is_end = self.sees(b"</")
        cdef Text name_end = skip_name(self.at + 1 + is_end, self.end)
        cdef bytes name = lower_name(self.at + 1 + is_end, name_end)
        cdef TagAction action = TAGS.get(name, OTHER_TAG)
        cdef Text after = find_tag_end(name_end, self.end) if action != OTHER_TAG else NULL
        if after == NULL:
            self.copy(1)
            return 0
        self.at = after
        if action == SUPERSCRIPT:
            memcpy(self.out, <const char *>(b"\xef\xb7\x93" if is_end else b"\xef\xb7\x92"), 3)
            self.out += 3
            return 0
        if action == BLOCK or action == PREFORMATTED:
            self.put(BREAK)
        elif action == SPACE or (action != VERBATIM and not is_end):
            self.put(c' ')
        if is_end:
            if action == TABLE_TAG and self.is_open(HTML_TABLE):
                self.drop_from(self.close(HTML_TABLE).start)
        elif after[-2] != c'/':
            if action == TABLE_TAG:
                self.push(HTML_TABLE)
            elif action != BLOCK and action != SPACE:
                self.read_content(name, action == VERBATIM or action == PREFORMATTED)
        return 0

    cdef void read_content(self, bytes name, bint is_kept) noexcept:
        """Copy the content of the element `name` if `is_kept`, or else skip it. Does nothing if the
        element has no end tag."""
        cdef Text end_tag = find_end_tag(self.at, self.end, name)
        if end_tag and is_kept:
            self.copy(end_tag - self.at)
        elif end_tag:
            self.at = end_tag


@cython.final
@cython.internal
cdef class Paragraphs:
    """Second pass: writes the output of `Stripper` as paragraphs with single spaces between words.

    It decodes entities, and removes the remaining markup: quotes for bold and italic, switches such
    as __NOTOC__, tags, and table rows outside of tables. It writes at most two bytes for each byte
    that it reads.
    """

    cdef Text end
    cdef uint8_t *first
    cdef uint8_t *out
    cdef uint8_t *line  # the end of the output at the last line feed

    cdef int run(self, Text at) except -1:
        cdef Text is_special = NOT_PLAIN
        cdef Text end = self.end
        cdef uint8_t *out
        cdef bint is_space, follows_space
        if at < end and at[0] in b"|!":
            at = self.skip_row(at)
        while True:
            out, follows_space = self.out, self.follows_space()
            while at < end and not is_special[at[0]]:
                out[0] = at[0]
                is_space = at[0] == c' '
                out += 1 - (is_space & follows_space)  # a branch would often be mispredicted
                follows_space = is_space
                at += 1
            self.out = out
            if at == end:
                while self.out > self.first and self.out[-1] in b" \n":
                    self.out -= 1
                return 0
            at = self.read_special(at)

    cdef inline bint follows_space(self) noexcept:
        return self.out == self.first or self.out[-1] in b" \n"

    cdef inline void put(self, uint8_t byte) noexcept:
        self.out[0] = byte
        self.out += 1

    cdef inline void put_space(self) noexcept:
        if not self.follows_space():
            self.put(c' ')

    cdef void end_paragraph(self) noexcept:
        if self.out > self.first and self.out[-1] != c'\n':
            self.out -= self.out[-1] == c' '
            self.put(c'\n')
            self.put(c'\n')

    cdef Text skip_row(self, Text at) noexcept:
        while at < self.end and at[0] != c'\n' and at[0] != BREAK:
            at += 1
        return at

    cdef inline Text read_special(self, Text at) except NULL:
        """Handle the markup or character at `at`, whose first byte is in `NOT_PLAIN`. Returns the
        position after it."""
        cdef Text end = self.end
        cdef Text after = at
        cdef bint precedes_row
        if at[0] == c'\n' or at[0] == BREAK:
            precedes_row = at + 1 < end and at[1] in b"|!"
            if at[0] == BREAK or (self.out == self.line and not precedes_row):
                self.end_paragraph()
            elif not precedes_row:
                self.put_space()
                self.line = self.out
            return self.skip_row(at + 1) if precedes_row else at + 1
        if at[0] == c'&':
            after = self.read_entity(at)
        elif at[0] == c'<':
            after = skip_tag(at, end)
        elif starts_with(at, end, b"''"):
            after = skip_run(at, end, c"'")
        elif starts_with(at, end, b"__"):
            after = skip_switch(at, end, b"__")
        elif starts_with(at, end, b"\xef\xbc\xbf\xef\xbc\xbf"):  # the same in full width
            after = skip_switch(at, end, b"\xef\xbc\xbf\xef\xbc\xbf")
        else:
            after = skip_space(at, end)
            if after > at:
                self.put_space()
        if after > at:
            return after
        self.put(at[0])
        return at + 1

    cdef Text read_entity(self, Text at) except NULL:
        """Write the characters of an entity and return its end, or return `at` if it is none."""
        cdef bint is_number = starts_with(at, self.end, b"&#")
        cdef Text after = skip_name(at + 1 + is_number, self.end)
        after += starts_with(after, self.end, b";")  # some names, such as nbsp, do without it
        cdef str name = PyUnicode_DecodeUTF8(<const char *>at + 1, after - at - 1, NULL)
        text = unescape("&" + name) if is_number else html5.get(name)
        # A numeric reference decodes to one character, so a longer result means that it is
        # malformed.
        if text is None or (is_number and len(text) > 1):
            return at
        cdef bytes encoded = text.encode()
        if text.isspace():
            self.put_space()
        else:
            memcpy(self.out, <Text>encoded, len(encoded))
            self.out += len(encoded)
        return after


cdef Text skip_tag(Text at, Text end) noexcept:
    """Return the position after a tag that is on one line, or `at`."""
    cdef Text inside = at + 1 + starts_with(at, end, b"</")
    if inside == end or not is_letter(inside[0]):
        return at
    while inside < end and inside[0] not in b"<>\n" and inside[0] != BREAK:
        inside += 1
    return inside + 1 if starts_with(inside, end, b">") else at


cdef Text skip_switch(Text at, Text end, const char *mark) except NULL:
    """Return the position after a switch such as __NOTOC__ in any language, or `at`."""
    cdef Text limit = at + min(end - at, <Py_ssize_t>SWITCH_BYTES_MAX)
    cdef Text start = at + strlen(mark)
    cdef Text after = start
    while not starts_with(after, limit, mark):
        if after == limit or not (is_letter(after[0]) or after[0] == c'_' or after[0] >= 0x80):
            return at
        after += 1
    cdef str name = PyUnicode_DecodeUTF8(<const char *>start, after - start, "replace")
    if not name or (name != name.upper() and name.upper() not in SWITCHES_IN_ANY_CASE):
        return at
    for character in name:
        if character not in "_\u200c" and category(character)[0] not in "LM":
            return at
    return after + strlen(mark)


cdef inline Text skip_space(Text at, Text end) noexcept:
    """Return the position after a tab, a carriage return or a space beyond ASCII, or `at`."""
    if at[0] in b"\t\r":
        return at + 1
    if starts_with(at, end, b"\xc2\xa0"):
        return at + 2
    if starts_with(at, end, b"\xe2\x80") and end - at > 2:
        return at + 3 if at[2] <= 0x8A or at[2] in (0xA8, 0xA9, 0xAF) else at
    return at + 3 if starts_with(at, end, b"\xe3\x80\x80") else at


def strip_markup(bytes source not None, tuple hidden not None=(), bint converts=False):
    cdef Stripper stripper = Stripper.__new__(Stripper)
    cdef Paragraphs paragraphs = Paragraphs.__new__(Paragraphs)
    cdef uint8_t *stripped = allocate(len(source))
    try:
        stripper.hidden, stripper.converts = hidden, converts
        stripper.first_out = stripper.out = stripped
        stripper.first = stripper.at = source
        stripper.end = stripper.first + len(source)
        stripper.run()
        paragraphs.first = paragraphs.out = allocate(2 * (stripper.out - stripped))
        paragraphs.end = stripper.out
        paragraphs.run(stripped)
        return paragraphs.first[:paragraphs.out - paragraphs.first]
    finally:
        PyMem_Free(paragraphs.first)
        PyMem_Free(stripped)
