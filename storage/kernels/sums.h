/* The sum of the hashes of index rows. A row is so short that a call of zlib costs more than its CRC-32. */

#ifndef ALLSOURCE_SUMS_H
#define ALLSOURCE_SUMS_H

#include "spans.h"

typedef struct {
    uint32_t of[8][256]; /* [n][byte]: the remainder of that byte, followed by n zero bytes */
} Remainders;

void sums_prepare(Remainders *remainders);

/* Returns NULL without an exception if it declines the input. */
PyObject *sums_of_rows(PyObject *const *arguments, const Remainders *remainders);

#endif
