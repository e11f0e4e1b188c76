// app DIR INDEX VERSION
//
// An HTTP server with keep-alive that exits immediately on SIGTERM. It is linked statically, so that it also runs in
// a container. It appends its events to DIR/events, and fails its health check while DIR/sick exists, or after
// a request for /sicken.
//
// Three versions are faulty: `exits` exits at once, `unready` never passes its health check, and `leaks` leaks memory.

#define _GNU_SOURCE
#include <fcntl.h>
#include <netinet/in.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <unistd.h>

// Both ports serve HTTP. Health checks use only the first, so every connection to the second is an event.
constexpr int HTTP_PORT = 8080;
constexpr int RECORDED_PORT = 9000;
constexpr size_t LEAK_BYTES = 128 << 10;

static char identity[256];
static const char *version;
static int events;
static atomic_bool is_hung, is_sick;

static void record(char *kind) {
    struct iovec line[] = {{kind, strlen(kind)}, {identity, strlen(identity)}};
    if (writev(events, line, 2) < 0) abort();
}

static void stop(int signal) {
    record("stop");
    _exit(signal != SIGTERM);
}

static void spawn(void *(*function)(void *), intptr_t argument) {
    pthread_t thread;
    if (pthread_create(&thread, nullptr, function, (void *)argument)) abort();
    pthread_detach(thread);
}

// Returns the status of the response.
static int handle(const char *request) {
    if (strstr(request, " /healthz ")) return is_sick || !strcmp(version, "unready") || !access("sick", F_OK) ? 503 : 200;
    if (strstr(request, " /crash ")) stop(SIGABRT);
    if (strstr(request, " /hang ")) is_hung = true;
    if (strstr(request, " /sicken ")) is_sick = true;
    if (strstr(request, " /probe ")) record("probe");
    if (strstr(request, " /slow ")) sleep(1);
    if (strstr(request, " /long ")) {
        record("long");
        sleep(50);
    }
    if (!strcmp(version, "leaks")) memset(malloc(LEAK_BYTES), 1, LEAK_BYTES);
    return 200;
}

static void *serve(void *argument) {
    int connection = (intptr_t)argument;
    FILE *input = fdopen(connection, "r");
    char request[1024], header[1024];
    for (bool keep_alive = true; keep_alive && fgets(request, sizeof request, input);) {
        int length = 0;
        while (fgets(header, sizeof header, input) && header[0] != '\r') {
            if (!strncasecmp(header, "content-length:", 15)) length = atoi(header + 15);
            if (!strncasecmp(header, "connection: close", 17)) keep_alive = false;
        }
        while (length-- > 0) fgetc(input);
        dprintf(connection, "HTTP/1.1 %d \r\nContent-Length: %zu\r\n\r\nresponse%s", handle(request),
                strlen("response") + strlen(identity), identity);
    }
    fclose(input);
    return nullptr;
}

static void *listen_on(void *argument) {
    int port = (intptr_t)argument, listener = socket(AF_INET, SOCK_STREAM, 0), on = 1;
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port)};
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (bind(listener, &address, sizeof address) || listen(listener, SOMAXCONN)) abort();
    for (;;) {
        int connection = accept(listener, nullptr, nullptr);
        if (connection < 0) continue;
        if (port == RECORDED_PORT) record("connection");
        spawn(serve, connection);
    }
}

// See sd_notify(3).
static void notify(const char *message) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    snprintf(address.sun_path, sizeof address.sun_path, "%s", getenv("NOTIFY_SOCKET"));
    int sender = socket(AF_UNIX, SOCK_DGRAM, 0);
    sendto(sender, message, strlen(message), 0, &address, sizeof address);
    close(sender);
}

int main(int count, char **arguments) {
    if (count != 4 || chdir(arguments[1])) abort();
    version = arguments[3];
    snprintf(identity, sizeof identity, " %s %s %s %s\n", arguments[2], version, getenv("BERTH_NODE"),
             getenv("BERTH_RUN_ID"));
    umask(0);
    events = open("events", O_WRONLY | O_APPEND | O_CREAT, 0666);
    signal(SIGPIPE, SIG_IGN);
    signal(SIGTERM, stop);
    record("start");
    if (!strcmp(version, "exits")) stop(SIGABRT);
    spawn(listen_on, RECORDED_PORT);
    spawn(listen_on, HTTP_PORT);
    notify("READY=1");
    for (;; usleep(250000)) {
        if (!is_hung) notify("WATCHDOG=1");
    }
}
