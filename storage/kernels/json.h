/* The validation of JSON text. It needs nothing of Python. */

#ifndef ALLSOURCE_JSON_H
#define ALLSOURCE_JSON_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* The vector instructions that the build uses. */
extern const char json_instructions[];

/* Whether the text is one JSON value in UTF-8 that is at most 64 levels deep, and has no escape of a lone
 * surrogate. text[size] must be readable and zero, as in Python's bytes. */
bool json_is_plain(const uint8_t *text, size_t size);

#endif
