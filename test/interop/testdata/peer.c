// A Proton C client that a test controls, with the commands and events described in peer.py. It uses the library's
// defaults unless a command overrides them. The library leaves credit and outcomes to the application, so those follow
// its examples.

#include "commands.h"
#include "kinds.h"

#include <proton/connection.h>
#include <proton/delivery.h>
#include <proton/link.h>
#include <proton/proactor.h>
#include <proton/sasl.h>
#include <proton/session.h>
#include <proton/transport.h>
#include <report.h>

typedef struct connection {
    struct connection *next;
    char *name;
    pn_connection_t *engine; // NULL after the connection ends; the proactor frees it
    pn_session_t *session;
    bool closing;
    queue commands; // deferred until the proactor wakes the connection
} connection;

// A delivery that the test has not settled yet.
typedef struct held {
    struct held *next;
    char *id;
    pn_delivery_t *delivery;
} held;

typedef struct link {
    struct link *next;
    char *name;
    connection *connection;
    pn_link_t *engine; // NULL before the link opens and after it ends
    int window;        // credit to maintain; 0 if the test grants credit
    bool manual, settled, draining, leaving;
    held *held;
} link;

static const char *container;
static pn_proactor_t *proactor;
static connection *connections; // newest first, so a reused name finds the latest
static link *links;             // likewise
static bool done;

// pattern returns the expected body byte at an offset.
static char pattern(size_t i) { return (char)(i ^ i >> 8 ^ i >> 16); }

static void put_pattern(pn_message_t *m, size_t size) {
    char *b = made(malloc(size + 1));
    for (size_t i = 0; i < size; i++) b[i] = pattern(i);
    pn_message_set_inferred(m, true);
    pn_data_clear(pn_message_body(m));
    pn_data_put_binary(pn_message_body(m), pn_bytes(size, b));
    free(b);
}

static bool has_pattern(pn_bytes_t b) {
    for (size_t i = 0; i < b.size; i++)
        if (b.start[i] != pattern(i)) return false;
    return true;
}

static connection *connection_named(const char *name) {
    connection *c = connections;
    while (c && strcmp(c->name, name)) c = c->next;
    return c;
}
static link *link_named(const char *name) {
    link *l = links;
    while (l && strcmp(l->name, name)) l = l->next;
    return l;
}

// Commands.

static void connect_to(command *a) {
    connection *c = made(calloc(1, sizeof *c));
    c->next = connections;
    connections = c;
    c->name = made(strdup(word(a, "conn")));
    c->engine = pn_connection();
    pn_connection_set_context(c->engine, c);
    pn_connection_set_container(c->engine, container);
    pn_transport_t *t = pn_transport();
    const char *sasl = word(a, "sasl");
    if (sasl && !strcmp(sasl, "anonymous")) pn_sasl_allowed_mechs(pn_sasl(t), "ANONYMOUS");
    if (sasl && !strcmp(sasl, "plain")) {
        pn_connection_set_user(c->engine, word(a, "user"));
        pn_connection_set_password(c->engine, word(a, "password"));
        pn_sasl_set_allow_insecure_mechs(pn_sasl(t), true);
    }
    if (word(a, "heartbeat")) pn_transport_set_idle_timeout(t, 1000 * number_of(a, "heartbeat", 0));
    pn_connection_open(c->engine);
    c->session = pn_session(c->engine);
    pn_session_open(c->session);
    pn_proactor_connect2(proactor, c->engine, t, word(a, "url") + strlen("amqp://"));
}

static void set_properties(pn_data_t *d, command *a) {
    for (int i = 1; i < a->count; i++) {
        if (strncmp(a->words[i], "prop:", 5)) continue;
        if (!pn_data_size(d)) {
            pn_data_put_map(d);
            pn_data_enter(d);
        }
        const char *name = a->words[i] + 5, *value = strchr(name, '=') + 1;
        pn_data_put_symbol(d, pn_bytes(value - 1 - name, name));
        if (strspn(value, "0123456789") == strlen(value))
            pn_data_put_long(d, atoll(value));
        else
            pn_data_put_string(d, chars(value));
    }
}

static void set_selector(pn_data_t *d, const char *selector) {
    pn_data_put_map(d);
    pn_data_enter(d);
    pn_data_put_symbol(d, chars("selector"));
    pn_data_put_described(d);
    pn_data_enter(d);
    pn_data_put_symbol(d, chars("apache.org:selector-filter:string"));
    pn_data_put_string(d, chars(selector));
    pn_data_exit(d);
    pn_data_exit(d);
}

static void open_receiver(link *l, command *a) {
    l->engine = pn_receiver(l->connection->session, l->name);
    pn_terminus_t *source = pn_link_source(l->engine);
    pn_terminus_set_address(source, word(a, "address"));
    if (word(a, "lookup")) pn_terminus_set_type(source, PN_UNSPECIFIED);
    if (word(a, "durable") || word(a, "timeout")) {
        pn_terminus_set_durability(source, PN_DELIVERIES);
        pn_terminus_set_expiry_policy(source, word(a, "timeout") ? PN_EXPIRE_WITH_LINK : PN_EXPIRE_NEVER);
        pn_terminus_set_timeout(source, number_of(a, "timeout", 0));
    }
    if (word(a, "selector")) set_selector(pn_terminus_filter(source), word(a, "selector"));
    set_properties(pn_link_properties(l->engine), a);
    l->manual = word(a, "manual");
    l->window = number_of(a, "credit", 10);
}

static void open_link(link *l, command *a) {
    if (is(a, "receiver")) {
        open_receiver(l, a);
    } else {
        l->engine = pn_sender(l->connection->session, l->name);
        pn_terminus_set_address(pn_link_target(l->engine), word(a, "address"));
    }
    l->settled = word(a, "settled");
    if (l->settled) pn_link_set_snd_settle_mode(l->engine, PN_SND_SETTLED);
    pn_link_set_context(l->engine, l);
    pn_link_open(l->engine);
    if (l->window) pn_link_flow(l->engine, l->window);
}

static pn_message_t *message_of(command *a) {
    const char *kind = word(a, "kind");
    pn_message_t *m = kind ? new_message(kind) : pn_message();
    pn_message_set_id(m, (pn_msgid_t){.type = PN_STRING, .u.as_bytes = chars(word(a, "id"))});
    if (word(a, "size")) put_pattern(m, number_of(a, "size", 0));
    if (word(a, "total")) { // size of the whole encoded message
        size_t total = number_of(a, "total", 0), size = total - 100;
        put_pattern(m, size);
        pn_rwbytes_t buffer = encode(m);
        put_pattern(m, size + total - buffer.size);
        free(buffer.start);
    }
    return m;
}

static void send_message(link *l, command *a) {
    static uint64_t tag;
    tag++;
    pn_delivery_t *d = pn_delivery(l->engine, pn_dtag((const char *)&tag, sizeof tag));
    pn_message_t *m = message_of(a);
    pn_rwbytes_t buffer = encode(m);
    pn_link_send(l->engine, buffer.start, buffer.size);
    pn_link_advance(l->engine);
    begin_event("sent");
    text("link", l->name);
    text("id", word(a, "id"));
    number("size", buffer.size);
    if (word(a, "kind")) {
        key("hex");
        putchar('"');
        for (size_t i = 0; i < buffer.size; i++) printf("%02x", (unsigned char)buffer.start[i]);
        putchar('"');
    }
    end_event();
    if (l->settled)
        pn_delivery_settle(d);
    else
        pn_delivery_set_context(d, made(strdup(word(a, "id"))));
    free(buffer.start);
    pn_message_free(m);
}

static void settle(link *l, command *a) {
    held **at = &l->held;
    while (*at && strcmp((*at)->id, word(a, "id"))) at = &(*at)->next;
    held *h = *at;
    if (!h) {
        report_error("link", l->name, "no such message is held", NULL);
        return;
    }
    *at = h->next;
    const char *outcome = word(a, "outcome");
    uint64_t state = !strcmp(outcome, "accepted") ? PN_ACCEPTED : !strcmp(outcome, "rejected") ? PN_REJECTED : !strcmp(outcome, "released") ? PN_RELEASED : PN_MODIFIED;
    if (state == PN_MODIFIED) {
        pn_disposition_set_failed(pn_delivery_local(h->delivery), true);
        pn_disposition_set_undeliverable(pn_delivery_local(h->delivery), !strcmp(outcome, "undeliverable"));
    }
    pn_delivery_update(h->delivery, state);
    pn_delivery_settle(h->delivery);
    free(h->id);
    free(h);
}

static void leave(link *l, void (*how)(pn_link_t *)) {
    l->leaving = true;
    how(l->engine);
}

// on_connection executes a command. It must run in one of the connection's event batches.
static void on_connection(connection *c, command *a) {
    link *l = a->link;
    if (is(a, "disconnect")) {
        c->closing = true;
        pn_connection_close(c->engine);
    } else if (is(a, "receiver") || is(a, "sender")) {
        open_link(l, a);
    } else if (!l->engine) {
        report_error("link", l->name, "the link has ended", NULL);
    } else if (is(a, "send")) {
        send_message(l, a);
    } else if (is(a, "credit")) {
        pn_link_flow(l->engine, number_of(a, "credit", 0));
    } else if (is(a, "drain")) {
        l->draining = true;
        pn_link_drain(l->engine, 0);
    } else if (is(a, "settle")) {
        settle(l, a);
    } else if (is(a, "detach")) {
        leave(l, pn_link_detach);
    } else if (is(a, "close")) {
        leave(l, pn_link_close);
    } else {
        report_error("link", l->name, "no such operation", NULL);
    }
}

// dispatch queues a command on the connection that it applies to.
static void dispatch(command *a) {
    const char *name = word(a, "link"), *conn = word(a, "conn");
    if (is(a, "receiver") || is(a, "sender")) {
        link *l = made(calloc(1, sizeof *l));
        l->next = links;
        links = l;
        l->name = made(strdup(name));
        l->connection = connection_named(conn);
    }
    a->link = name ? link_named(name) : NULL;
    connection *c = a->link ? a->link->connection : is(a, "disconnect") ? connection_named(conn) : NULL;
    if (!c || !c->engine) {
        report_error("id", a->words[0], "there is no such link or connection", NULL);
        free_commands(a);
        return;
    }
    push(&c->commands, a);
    pn_connection_wake(c->engine);
}

static void report_kinds(void) {
    begin_event("kinds");
    key("kinds");
    for (size_t i = 0; i < sizeof kinds / sizeof *kinds; i++) printf("%c\"%s\"", i ? ',' : '[', kinds[i]);
    putchar(']');
    end_event();
}

static void on_commands(void) {
    for (command *next, *a = take_commands(); a; a = next) {
        next = a->next;
        a->next = NULL;
        if (is(a, "connect")) {
            connect_to(a);
        } else if (is(a, "kinds")) {
            report_kinds();
        } else if (is(a, "quit")) {
            done = true;
        } else {
            dispatch(a);
            continue;
        }
        free_commands(a);
    }
}

// Link events.

static void on_attached(link *l) {
    static const char *const policies[] = {[PN_EXPIRE_WITH_LINK] = "link-detach", [PN_EXPIRE_WITH_SESSION] = "session-end",
                                           [PN_EXPIRE_WITH_CONNECTION] = "connection-close", [PN_EXPIRE_NEVER] = "never"};
    pn_terminus_t *t = pn_link_is_receiver(l->engine) ? pn_link_remote_source(l->engine) : pn_link_remote_target(l->engine);
    begin_event("attached");
    text("link", l->name);
    if (pn_terminus_get_type(t) != PN_UNSPECIFIED) {
        key("terminus");
        fputs("{\"address\":", stdout);
        quote(chars(pn_terminus_get_address(t)));
        number("durable", pn_terminus_get_durability(t));
        text("expiry", policies[pn_terminus_get_expiry_policy(t)]);
        number("timeout", pn_terminus_get_timeout(t));
        putchar('}');
    }
    pn_data_t *properties = pn_link_remote_properties(l->engine); // NULL if the peer sent none
    if (properties) pn_data_rewind(properties);
    if (properties && pn_data_next(properties)) {
        key("properties");
        json(properties);
    }
    end_event();
}

// on_ended responds to the end of a link and frees its name for reuse.
static void on_ended(link *l, const char *expected, const char *otherwise, void (*answer)(pn_link_t *)) {
    pn_condition_t *c = pn_link_remote_condition(l->engine);
    if (l->leaving && !pn_condition_is_set(c)) {
        begin_event(expected);
        text("link", l->name);
        end_event();
    } else if (!l->connection->closing) {
        report_error("link", l->name, otherwise, c);
    }
    answer(l->engine);
    pn_link_free(l->engine);
    l->engine = NULL;
}

static void report_drained(link *l) {
    if (!l->draining || pn_link_draining(l->engine)) return;
    l->draining = false;
    begin_event("drained");
    text("link", l->name);
    number("credit", pn_link_credit(l->engine) - pn_link_queued(l->engine)); // excludes deliveries that are queued locally
    end_event();
}

static void report_gap(pn_message_t *m) {
    pn_data_t *d = pn_message_annotations(m);
    pn_data_rewind(d);
    if (!pn_data_next(d)) return;
    size_t n = pn_data_get_map(d);
    pn_data_enter(d);
    for (size_t i = 0; i < n; i += 2) {
        pn_data_next(d);
        pn_bytes_t name = pn_data_get_symbol(d);
        pn_data_next(d);
        if (name.size != strlen("x-opt-posthouse-gap") || memcmp(name.start, "x-opt-posthouse-gap", name.size)) continue;
        key("gap");
        json(d);
    }
}

static void on_message(link *l, pn_delivery_t *d) {
    pn_bytes_t came = {pn_delivery_pending(d), NULL};
    char *buffer = made(malloc(came.size + 1));
    pn_link_recv(l->engine, buffer, came.size);
    came.start = buffer;
    pn_link_advance(l->engine);
    pn_message_t *m = pn_message();
    if (pn_message_decode(m, came.start, came.size)) report_error("link", l->name, pn_error_text(pn_message_error(m)), NULL);

    pn_msgid_t name = pn_message_get_id(m);
    char *id = made(strndup(name.type == PN_STRING ? name.u.as_bytes.start : "", name.type == PN_STRING ? name.u.as_bytes.size : 0));
    begin_event("message");
    text("link", l->name);
    text("id", id);
    number("count", pn_message_get_delivery_count(m));
    flag("first", pn_message_is_first_acquirer(m));
    flag("settled", pn_delivery_settled(d));
    report_gap(m);
    pn_data_t *body = pn_message_body(m);
    pn_data_rewind(body);
    const char *subject = pn_message_get_subject(m);
    if (is_kind(subject)) {
        text("kind", subject);
        flag("intact", same(came, subject, id));
    } else if (pn_data_next(body) && pn_data_type(body) == PN_BINARY) {
        number("size", pn_data_get_binary(body).size);
        flag("intact", has_pattern(pn_data_get_binary(body)));
    }
    end_event();

    if (l->manual) {
        held *h = made(calloc(1, sizeof *h));
        *h = (held){l->held, id, d};
        l->held = h;
    } else {
        pn_delivery_update(d, PN_ACCEPTED);
        pn_delivery_settle(d);
        free(id);
    }
    if (l->window > pn_link_credit(l->engine)) pn_link_flow(l->engine, l->window - pn_link_credit(l->engine));
    pn_message_free(m);
    free(buffer);
}

static void on_outcome(link *l, pn_delivery_t *d) {
    static const struct {
        uint64_t state;
        const char *name;
    } states[] = {{PN_ACCEPTED, "accepted"}, {PN_REJECTED, "rejected"}, {PN_RELEASED, "released"}, {PN_MODIFIED, "modified"}};
    char *id = pn_delivery_get_context(d);
    begin_event("outcome");
    text("link", l->name);
    text("id", id);
    for (int i = 0; i < 4; i++)
        if (pn_delivery_remote_state(d) == states[i].state) text("state", states[i].name);
    condition(pn_disposition_condition(pn_delivery_remote(d)));
    end_event();
    pn_delivery_settle(d);
    free(id);
}

static void on_delivery(link *l, pn_delivery_t *d) {
    if (pn_link_is_sender(l->engine)) {
        if (pn_delivery_settled(d)) on_outcome(l, d);
    } else if (pn_delivery_readable(d) && !pn_delivery_partial(d)) {
        on_message(l, d);
        report_drained(l);
    }
}

static void on_link_event(pn_event_t *e) {
    link *l = pn_link_get_context(pn_event_link(e));
    if (!l || l->engine != pn_event_link(e)) return; // the link has ended
    switch (pn_event_type(e)) {
    case PN_LINK_REMOTE_OPEN: on_attached(l); break;
    case PN_LINK_REMOTE_DETACH: on_ended(l, "detached", "the peer detaches the link", pn_link_detach); break;
    case PN_LINK_REMOTE_CLOSE: on_ended(l, "closed", "the peer closes the link", pn_link_close); break;
    case PN_LINK_FLOW:
        if (pn_link_is_receiver(l->engine)) report_drained(l);
        break;
    case PN_DELIVERY: on_delivery(l, pn_event_delivery(e)); break;
    default: break;
    }
}

// Connection events.

static void on_connection_closed(connection *c) {
    if (c->closing) {
        begin_event("disconnected");
        text("conn", c->name);
        end_event();
    } else {
        report_error("conn", c->name, "the peer closes the connection", pn_connection_remote_condition(c->engine));
        c->closing = true;
    }
    pn_connection_close(c->engine);
}

static void on_transport_closed(connection *c, pn_condition_t *why) {
    if (pn_condition_is_set(why))
        report_error("conn", c->name, "transport error", why);
    else if (!c->closing)
        report_error("conn", c->name, "the connection is lost", NULL);
    for (link *l = links; l; l = l->next)
        if (l->connection == c) l->engine = NULL;
    c->engine = NULL;
}

static void on_connection_event(pn_event_t *e) {
    connection *c = pn_connection_get_context(pn_event_connection(e));
    switch (pn_event_type(e)) {
    case PN_CONNECTION_REMOTE_OPEN:
        begin_event("connected");
        text("conn", c->name);
        text("container", pn_connection_remote_container(c->engine));
        end_event();
        break;
    case PN_CONNECTION_WAKE:
        for (command *a; (a = c->commands.first);) {
            c->commands.first = a->next;
            a->next = NULL;
            on_connection(c, a);
            free_commands(a);
        }
        break;
    case PN_CONNECTION_REMOTE_CLOSE: on_connection_closed(c); break;
    case PN_SESSION_REMOTE_CLOSE:
        if (!c->closing) report_error("conn", c->name, "the peer ends the session", pn_session_remote_condition(pn_event_session(e)));
        break;
    case PN_TRANSPORT_CLOSED: on_transport_closed(c, pn_transport_condition(pn_event_transport(e))); break;
    default: break;
    }
}

static void on_event(pn_event_t *e) {
    if (pn_event_type(e) == PN_PROACTOR_INTERRUPT)
        on_commands();
    else if (pn_event_link(e))
        on_link_event(e);
    else if (pn_event_connection(e))
        on_connection_event(e);
}

int main(int argc, char **argv) {
    if (argc != 2) return 2;
    container = argv[1];
    proactor = pn_proactor();
    pthread_t listener;
    if (pthread_create(&listener, NULL, listen_for_commands, proactor)) return 1;
    while (!done) {
        pn_event_batch_t *batch = pn_proactor_wait(proactor);
        for (pn_event_t *e; (e = pn_event_batch_next(batch));) on_event(e);
        pn_proactor_done(proactor, batch);
    }
    pthread_join(listener, NULL);
    pn_proactor_free(proactor);
    return 0;
}
