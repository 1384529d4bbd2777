// Reports events from a C test client as lines of JSON on stdout. Call begin_event, add fields with text, number, flag
// and condition, then call end_event.

#include <proton/codec.h>
#include <proton/condition.h>
#include <proton/types.h>

#include <inttypes.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>

static inline void quote(pn_bytes_t s) {
    putchar('"');
    for (size_t i = 0; i < s.size; i++) {
        unsigned char c = s.start[i];
        if (c < 0x20)
            printf("\\u%04x", c);
        else
            printf(c == '"' || c == '\\' ? "\\%c" : "%c", c);
    }
    putchar('"');
}
static inline void key(const char *name) { printf(",\"%s\":", name); }
static inline void text(const char *name, const char *value) {
    key(name);
    quote(pn_bytes(value ? strlen(value) : 0, value));
}
static inline void number(const char *name, int64_t value) {
    key(name);
    printf("%" PRId64, value);
}
static inline void flag(const char *name, bool value) {
    key(name);
    fputs(value ? "true" : "false", stdout);
}
static inline void condition(pn_condition_t *c) {
    if (!pn_condition_is_set(c)) return;
    text("condition", pn_condition_get_name(c));
    text("text", pn_condition_get_description(c));
}
static inline void begin_event(const char *event) { printf("{\"event\":\"%s\"", event); }
static inline void end_event(void) {
    puts("}");
    fflush(stdout);
}
static inline void report_error(const char *of, const char *name, const char *what, pn_condition_t *c) {
    begin_event("error");
    text(of, name);
    text("what", what);
    if (c) condition(c);
    end_event();
}

// json prints the current value of d. It supports only the types in the annotations and properties that Posthouse sets.
static inline void json(pn_data_t *d) {
    switch (pn_data_type(d)) {
    case PN_MAP: {
        size_t n = pn_data_get_map(d);
        pn_data_enter(d);
        putchar('{');
        for (size_t i = 0; i < n && pn_data_next(d); i++) {
            if (i) putchar(i % 2 ? ':' : ',');
            json(d);
        }
        putchar('}');
        pn_data_exit(d);
        break;
    }
    case PN_STRING:
    case PN_SYMBOL: quote(pn_data_get_bytes(d)); break;
    case PN_UINT: printf("%" PRIu32, pn_data_get_uint(d)); break;
    case PN_ULONG: printf("%" PRIu64, pn_data_get_ulong(d)); break;
    case PN_INT: printf("%" PRId32, pn_data_get_int(d)); break;
    case PN_LONG: printf("%" PRId64, pn_data_get_long(d)); break;
    case PN_BOOL: fputs(pn_data_get_bool(d) ? "true" : "false", stdout); break;
    default: printf("\"a value of type %s\"", pn_type_name(pn_data_type(d)));
    }
}
