/* A *token text* consists of the words of a text, separated by bytes below TOKEN_BYTE_MIN. Most of
 * these bytes only separate words. The *marks* below also show where n-grams and documents end. If
 * a text is cut between words at a space, the token texts of its pieces can be concatenated. */
#ifndef ENGINE_TOKEN_TEXT_H
#define ENGINE_TOKEN_TEXT_H

enum {
    TOKEN_VISIBLE = 1, /* punctuation or a symbol; it keeps a line without words from being blank */
    TOKEN_BREAK = 2,   /* the end of a sentence, or a word that is left out */
    TOKEN_LINE_END = '\n',
    TOKEN_DOCUMENT_END = '\f',
    TOKEN_BYTE_MIN = ' ',
};

#endif
