// Reads a peer's commands from stdin. Each line is an operation followed by key=value arguments, separated by tabs.

#include <proton/proactor.h>

#include <pthread.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

typedef struct command {
    struct command *next;
    struct link *link; // the link that the command applies to, if any
    int count;
    char *words[16]; // an operation, then key=value
    char *line;
} command;

typedef struct queue {
    command *first, **end;
} queue;

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static queue pending; // guarded by mutex

static void *made(void *memory) {
    if (!memory) abort();
    return memory;
}

static const char *word(command *c, const char *name) {
    size_t n = strlen(name);
    for (int i = 1; i < c->count; i++)
        if (!strncmp(c->words[i], name, n) && c->words[i][n] == '=') return c->words[i] + n + 1;
    return NULL;
}
static int number_of(command *c, const char *name, int otherwise) {
    const char *s = word(c, name);
    return s ? atoi(s) : otherwise;
}
static bool is(command *c, const char *operation) { return !strcmp(c->words[0], operation); }

static void push(queue *q, command *c) {
    if (!q->first) q->end = &q->first;
    *q->end = c;
    q->end = &c->next;
}
static void free_commands(command *c) {
    while (c) {
        command *next = c->next;
        free(c->line);
        free(c);
        c = next;
    }
}

// listen_for_commands is the thread that reads commands until "quit". It interrupts the proactor for each one.
static void *listen_for_commands(void *proactor) {
    for (bool quit = false; !quit;) {
        command *c = made(calloc(1, sizeof *c));
        size_t size = 0;
        if (getline(&c->line, &size, stdin) < 0) strcpy(c->line = made(realloc(c->line, 5)), "quit");
        char *rest;
        for (char *w = strtok_r(c->line, "\t\n", &rest); w && c->count < 16; w = strtok_r(NULL, "\t\n", &rest)) c->words[c->count++] = w;
        quit = is(c, "quit");
        pthread_mutex_lock(&mutex);
        push(&pending, c);
        pthread_mutex_unlock(&mutex);
        pn_proactor_interrupt(proactor);
    }
    return NULL;
}

// take_commands removes and returns the pending commands. The caller frees them.
static command *take_commands(void) {
    pthread_mutex_lock(&mutex);
    command *first = pending.first;
    pending.first = NULL;
    pthread_mutex_unlock(&mutex);
    return first;
}
