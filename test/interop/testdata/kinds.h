// Builds, by name, a message of every kind that Proton C can encode.

#include <proton/codec.h>
#include <proton/message.h>
#include <proton/types.h>

#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static pn_bytes_t chars(const char *s) { return pn_bytes(strlen(s), s); }

static const pn_uuid_t uuid = {{0x01, 0x23, 0x45, 0x67, (char)0x89, (char)0xab, (char)0xcd, (char)0xef,
                                (char)0xfe, (char)0xdc, (char)0xba, (char)0x98, 0x76, 0x54, 0x32, 0x10}};

// filler is long enough for every kind.
static pn_bytes_t filler(size_t size) {
    static char s[1280];
    memset(s, 's', sizeof s);
    return pn_bytes(size, s);
}

static void put_list(pn_data_t *d) {
    pn_data_put_list(d);
    pn_data_enter(d);
    pn_data_put_int(d, 1);
    pn_data_put_string(d, chars("two"));
    pn_data_put_binary(d, chars("three"));
    pn_data_put_symbol(d, chars("four"));
    pn_data_put_null(d);
    pn_data_put_bool(d, true);
    pn_data_put_uuid(d, uuid);
    pn_data_put_double(d, 6.5);
    pn_data_exit(d);
}

static void put_long_list(pn_data_t *d) {
    pn_data_put_list(d);
    pn_data_enter(d);
    for (int i = 0; i < 1000; i++) pn_data_put_long(d, i);
    pn_data_exit(d);
}

// put_map writes a map with keys of several types and nested maps to the given depth.
static void put_map(pn_data_t *d, int depth) {
    pn_data_put_map(d);
    pn_data_enter(d);
    pn_data_put_string(d, chars("depth"));
    pn_data_put_int(d, depth);
    pn_data_put_symbol(d, chars("list"));
    put_list(d);
    pn_data_put_long(d, 7);
    pn_data_put_timestamp(d, 0);
    pn_data_put_uuid(d, uuid);
    if (depth > 0)
        put_map(d, depth - 1);
    else
        pn_data_put_null(d);
    pn_data_exit(d);
}

static void put_ints(pn_data_t *d) {
    pn_data_put_array(d, false, PN_INT);
    pn_data_enter(d);
    for (int i = -2; i < 300; i++) pn_data_put_int(d, i);
    pn_data_exit(d);
}

static void put_strings(pn_data_t *d, pn_type_t type) {
    pn_data_put_array(d, false, type);
    pn_data_enter(d);
    const pn_bytes_t strings[] = {chars("a"), chars(""), filler(300)};
    for (int i = 0; i < 3; i++) type == PN_STRING ? pn_data_put_string(d, strings[i]) : pn_data_put_symbol(d, strings[i]);
    pn_data_exit(d);
}

static void put_described_array(pn_data_t *d) {
    pn_data_put_array(d, true, PN_LONG);
    pn_data_enter(d);
    pn_data_put_symbol(d, chars("d"));
    pn_data_put_long(d, 1);
    pn_data_put_long(d, 2);
    pn_data_exit(d);
}

static void put_described(pn_data_t *d) {
    pn_data_put_described(d);
    pn_data_enter(d);
    pn_data_put_ulong(d, 0x0000468C00000004);
    put_list(d);
    pn_data_exit(d);
}

// The kinds and the functions that write their bodies. The "data" and "sequence" kinds use those sections; all others use amqp-value.
#define ALL_KINDS                                                                  \
    KIND("null", pn_data_put_null(d))                                              \
    KIND("true", pn_data_put_bool(d, true))                                        \
    KIND("false", pn_data_put_bool(d, false))                                      \
    KIND("ubyte", pn_data_put_ubyte(d, 255))                                       \
    KIND("ushort", pn_data_put_ushort(d, 65535))                                   \
    KIND("uint0", pn_data_put_uint(d, 0))                                          \
    KIND("uint-small", pn_data_put_uint(d, 255))                                   \
    KIND("uint", pn_data_put_uint(d, UINT32_MAX))                                  \
    KIND("ulong0", pn_data_put_ulong(d, 0))                                        \
    KIND("ulong-small", pn_data_put_ulong(d, 7))                                   \
    KIND("ulong", pn_data_put_ulong(d, UINT64_MAX))                                \
    KIND("byte", pn_data_put_byte(d, INT8_MIN))                                    \
    KIND("short", pn_data_put_short(d, INT16_MIN))                                 \
    KIND("int-small", pn_data_put_int(d, -1))                                      \
    KIND("int", pn_data_put_int(d, INT32_MIN))                                     \
    KIND("long-small", pn_data_put_long(d, -5))                                    \
    KIND("long", pn_data_put_long(d, INT64_MIN))                                   \
    KIND("float", pn_data_put_float(d, 1.5f))                                      \
    KIND("double", pn_data_put_double(d, -2.25e300))                               \
    KIND("decimal32", pn_data_put_decimal32(d, 123456))                            \
    KIND("decimal64", pn_data_put_decimal64(d, 1ULL << 40))                        \
    KIND("decimal128", pn_data_put_decimal128(d, (pn_decimal128_t){{1, 2, 3, 4}})) \
    KIND("char", pn_data_put_char(d, 0x20ac))                                      \
    KIND("timestamp", pn_data_put_timestamp(d, 1700000000123))                     \
    KIND("timestamp-before-1970", pn_data_put_timestamp(d, -1))                    \
    KIND("uuid", pn_data_put_uuid(d, uuid))                                        \
    KIND("binary-empty", pn_data_put_binary(d, pn_bytes(0, "")))                   \
    KIND("binary", pn_data_put_binary(d, pn_bytes(4, "\0\1\xfe\xff")))             \
    KIND("binary-long", pn_data_put_binary(d, filler(1280)))                       \
    KIND("string-empty", pn_data_put_string(d, chars("")))                         \
    KIND("string", pn_data_put_string(d, chars("Gr\u00fc\u00dfe \U0001f4ee")))     \
    KIND("string-long", pn_data_put_string(d, filler(300)))                        \
    KIND("symbol", pn_data_put_symbol(d, chars("a-symbol")))                       \
    KIND("symbol-long", pn_data_put_symbol(d, filler(300)))                        \
    KIND("list-empty", pn_data_put_list(d))                                        \
    KIND("list", put_list(d))                                                      \
    KIND("list-long", put_long_list(d))                                            \
    KIND("map-empty", pn_data_put_map(d))                                          \
    KIND("map", put_map(d, 0))                                                     \
    KIND("nested", put_map(d, 12))                                                 \
    KIND("array-int", put_ints(d))                                                 \
    KIND("array-string", put_strings(d, PN_STRING))                                \
    KIND("array-symbol", put_strings(d, PN_SYMBOL))                                \
    KIND("array-described", put_described_array(d))                                \
    KIND("array-empty", pn_data_put_array(d, false, PN_UUID))                      \
    KIND("described", put_described(d))                                            \
    KIND("data", pn_data_put_binary(d, pn_bytes(6, "\0data\xff")))                 \
    KIND("data-empty", pn_data_put_binary(d, pn_bytes(0, "")))                     \
    KIND("sequence", put_list(d))                                                  \
    KIND("sequence-empty", pn_data_put_list(d))                                    \
    KIND("everything", pn_data_put_string(d, chars("body")))

static const char *const kinds[] = {
#define KIND(name, put) name,
    ALL_KINDS
#undef KIND
};

static bool put_body(pn_data_t *d, const char *kind) {
#define KIND(name, put) \
    if (!strcmp(kind, name)) return put, true;
    ALL_KINDS
#undef KIND
    return false;
}

// set_everything sets every section and field that the library supports, except delivery annotations, which apply only
// to the next hop (section 3.2.2).
static void set_everything(pn_message_t *m) {
    pn_message_set_durable(m, true);
    pn_message_set_priority(m, 7);
    pn_message_set_user_id(m, chars("user"));
    pn_message_set_address(m, "to");
    pn_message_set_reply_to(m, "reply");
    pn_message_set_correlation_id(m, (pn_msgid_t){.type = PN_UUID, .u.as_uuid = uuid});
    pn_message_set_content_type(m, "text/plain");
    pn_message_set_content_encoding(m, "identity");
    pn_message_set_expiry_time(m, 4102444800250);
    pn_message_set_creation_time(m, 1700000000500);
    pn_message_set_group_id(m, "group");
    pn_message_set_group_sequence(m, -1);
    pn_message_set_reply_to_group_id(m, "reply-group");

    pn_data_t *d = pn_message_annotations(m);
    pn_data_put_map(d);
    pn_data_enter(d);
    pn_data_put_symbol(d, chars("x-opt-a"));
    pn_data_put_int(d, 1);
    pn_data_put_symbol(d, chars("x-opt-b"));
    put_map(d, 1);
    pn_data_exit(d);

    d = pn_message_properties(m);
    pn_data_put_map(d);
    pn_data_enter(d);
    for (size_t i = 0; strcmp(kinds[i], "list-empty"); i++) { // simple types only, as the specification requires
        pn_data_put_string(d, chars(kinds[i]));
        put_body(d, kinds[i]);
    }
    pn_data_exit(d);
}

// new_message returns a message of the given kind, or NULL if the kind is unknown. The caller frees it.
static pn_message_t *new_message(const char *kind) {
    pn_message_t *m = pn_message();
    if (!put_body(pn_message_body(m), kind)) {
        pn_message_free(m);
        return NULL;
    }
    pn_message_set_subject(m, kind);
    pn_message_set_inferred(m, !strncmp(kind, "data", 4) || !strncmp(kind, "sequence", 8));
    if (!strcmp(kind, "everything")) set_everything(m);
    return m;
}

// encode returns the encoded message. The caller frees it.
static pn_rwbytes_t encode(pn_message_t *m) {
    pn_rwbytes_t buffer = {0};
    ssize_t size = pn_message_encode2(m, &buffer);
    if (size < 0) {
        fprintf(stderr, "a message can't be encoded: %s\n", pn_error_text(pn_message_error(m)));
        abort();
    }
    buffer.size = size;
    return buffer;
}

// skip_section returns b without its first section, if that has the given descriptor.
static pn_bytes_t skip_section(pn_bytes_t b, uint64_t descriptor) {
    pn_data_t *d = pn_data(0);
    ssize_t size = pn_data_decode(d, b.start, b.size);
    pn_data_rewind(d);
    if (size > 0 && pn_data_next(d) && pn_data_enter(d) && pn_data_next(d) && pn_data_type(d) == PN_ULONG &&
        pn_data_get_ulong(d) == descriptor)
        b = pn_bytes(b.size - size, b.start + size);
    pn_data_free(d);
    return b;
}

// bare_message skips the header and the message annotations, which differ in a stored delivery. The test compares those.
static pn_bytes_t bare_message(pn_bytes_t b) { return skip_section(skip_section(b, 0x70), 0x72); }

// same reports whether a received message has the same encoding as the one that new_message builds.
static bool same(pn_bytes_t came, const char *kind, const char *id) {
    pn_message_t *m = new_message(kind);
    pn_message_set_id(m, (pn_msgid_t){.type = PN_STRING, .u.as_bytes = chars(id)});
    pn_rwbytes_t buffer = encode(m);
    pn_bytes_t sent = bare_message(pn_bytes(buffer.size, buffer.start));
    came = bare_message(came);
    bool equal = came.size == sent.size && !memcmp(came.start, sent.start, sent.size);
    free(buffer.start);
    pn_message_free(m);
    return equal;
}

static bool is_kind(const char *subject) {
    for (size_t i = 0; subject && i < sizeof kinds / sizeof *kinds; i++)
        if (!strcmp(kinds[i], subject)) return true;
    return false;
}
