/*
 * The daemon of the combination campaign: subject DIRECTORY [OPTION...]
 *
 * Each run creates DIRECTORY/run.N, holds a POSIX lock on it, and appends lines "TIME EVENT VALUE".
 * It writes numbered lines to standard output and answers HTTP on its own and inherited sockets.
 *
 * Options:
 *   background    fork into the background first
 *   job           exit with status 0 instead of serving
 *   pidfile       write DIRECTORY/pid when ready
 *   fd=N          write a newline to this descriptor when ready
 *   port=N        listen on this loopback port when ready
 *   release=N     record the release, and also obey control files whose names end in .N
 *   graceful      finish the current request before exiting
 *   probe         only test whether a run is ready and healthy
 *   envfile, credential    fail unless that secret was provided
 *
 * Files in DIRECTORY that control it:
 *   crash         new runs exit with status 1 before they are ready
 *   quit          new runs exit with status 0 immediately
 *   die           runs that are ready exit with status 1
 *   hold-ready    runs do not become ready, and jobs do not finish
 *   hold-exit     runs do not exit after a stop signal
 *
 * SIGUSR1 makes a run unhealthy. SIGWINCH makes it write a burst of lines.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

enum { TICK_MS = 100, CRASH_TICKS = 3, BURST_LINES = 1500, SETUP_FAILED = 70 };

static char **options;
static const char *name;
static int journal, run, ready_lock = -1;
static sigset_t signals;
static pthread_mutex_t request_lock = PTHREAD_MUTEX_INITIALIZER;
static atomic_int is_sick, pending_lines;

static const char *option(const char *key)
{
	const size_t size = strlen(key);

	for (char **word = options; *word; word++)
		if (!strncmp(*word, key, size) && (!(*word)[size] || (*word)[size] == '='))
			return *word + size + ((*word)[size] == '=');
	return NULL;
}

static int exists(const char *path)
{
	char specific[64];

	snprintf(specific, sizeof specific, "%s.%s", path, option("release") ?: "");
	return !access(path, F_OK) || !access(specific, F_OK);
}

static void record(const char *event, int value)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	dprintf(journal, "%ld.%09ld %s %d\n", (long)now.tv_sec, now.tv_nsec, event, value);
}

static void finish(int status)
{
	if (option("graceful"))
		pthread_mutex_lock(&request_lock);
	record("exit", status);
	_exit(status);
}

static int has_secrets(void)
{
	const char *directory = getenv("CREDENTIALS_DIRECTORY");
	char path[PATH_MAX];

	snprintf(path, sizeof path, "%s/key", directory ? directory : "");
	return (!option("envfile") || getenv("SECRET")) &&
	       (!option("credential") || !access(path, R_OK));
}

static int probe(void)
{
	struct flock lock = { .l_type = F_WRLCK };

	return fcntl(open("ready", O_RDONLY), F_OFD_GETLK, &lock) || lock.l_type == F_UNLCK ||
	       !has_secrets();
}

/* The parent waits for the new session: its exit hangs up a controlling terminal. */
static void detach(void)
{
	const pid_t child = fork();

	if (!child) {
		setsid();
		return;
	}
	while (child > 0 && getsid(child) == getsid(0))
		poll(NULL, 0, 1);
	_exit(0);
}

static void open_journal(void)
{
	struct flock lock = { .l_type = F_WRLCK };
	char path[32];

	do {
		snprintf(path, sizeof path, "run.%d", ++run);
		journal = open(path, O_WRONLY | O_CREAT | O_EXCL | O_APPEND, 0666);
	} while (journal < 0 && errno == EEXIST);
	if (fcntl(journal, F_SETLK, &lock))
		_exit(SETUP_FAILED);
}

static void notify(const char *message)
{
	const char *path = getenv("NOTIFY_SOCKET");
	struct sockaddr_un address = { .sun_family = AF_UNIX };
	int fd;

	if (!path)
		return;
	strncpy(address.sun_path, path, sizeof address.sun_path - 1);
	if (*path == '@')
		address.sun_path[0] = 0;
	fd = socket(AF_UNIX, SOCK_DGRAM, 0);
	sendto(fd, message, strlen(message), 0, (struct sockaddr *)&address,
	       offsetof(struct sockaddr_un, sun_path) + strlen(path));
	close(fd);
}

/* A separate thread, so that blocked output does not make the daemon unhealthy. */
static void *write_lines(void *unused)
{
	for (int count = 0;; poll(NULL, 0, 2 * TICK_MS))
		for (int left = 1 + atomic_exchange(&pending_lines, 0); left--;) {
			if (dprintf(1, "<%s %d %d abcdefghijklmnopqrstuvwxyz>\n", name, run, count) < 0) {
				record("write-error", errno);
				return unused;
			}
			if (++count % 100 == 0 || !left)
				record("wrote", count);
		}
}

/* Return 0, or the error of accept(2). */
static int serve_one(int listener)
{
	const int peer = accept(listener, NULL, NULL);
	char request[1024];

	if (peer < 0)
		return errno;
	if (read(peer, request, sizeof request) >= 11) {
		if (!memcmp(request, "GET /client", 11))
			record("served", 0);
		dprintf(peer, "HTTP/1.0 %s\r\n\r\n", is_sick ? "500 Sick" : "200 OK");
	}
	close(peer);
	return 0;
}

static void *serve(void *argument)
{
	struct pollfd listener = { .fd = (intptr_t)argument, .events = POLLIN };
	const int is_graceful = option("graceful") != NULL;

	if (is_graceful)
		fcntl(listener.fd, F_SETFL, O_NONBLOCK);
	for (;;) {
		if (is_graceful)
			pthread_mutex_lock(&request_lock);
		const int error = serve_one(listener.fd);
		if (is_graceful)
			pthread_mutex_unlock(&request_lock);

		if (error && error != EAGAIN && error != EINTR && error != ECONNABORTED)
			return NULL;
		if (error)
			poll(&listener, 1, -1);
	}
}

static void start_thread(void *(*function)(void *), intptr_t argument)
{
	pthread_t thread;

	if (pthread_create(&thread, NULL, function, (void *)argument))
		finish(SETUP_FAILED);
}

/* Binding fails if the port is that of the inherited socket, which is served instead. */
static void serve_address(const void *address, socklen_t size)
{
	const int fd = socket(((const struct sockaddr *)address)->sa_family, SOCK_STREAM, 0), on = 1;

	setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
	setsockopt(fd, SOL_SOCKET, SO_REUSEPORT, &on, sizeof on);
	if (!bind(fd, address, size) && !listen(fd, 64))
		start_thread(serve, fd);
}

static void become_ready(void)
{
	const struct sockaddr_un local = { .sun_family = AF_UNIX, .sun_path = "own.sock" };
	const struct sockaddr_in inet = {
		.sin_family = AF_INET,
		.sin_port = htons(atoi(option("port"))),
		.sin_addr.s_addr = htonl(INADDR_LOOPBACK),
	};
	struct flock lock = { .l_type = F_RDLCK };

	record("ready", 0);
	if (getenv("LISTEN_FDS"))
		start_thread(serve, 3);
	serve_address(&inet, sizeof inet);
	unlink(local.sun_path);
	serve_address(&local, sizeof local);
	ready_lock = open("ready", O_RDWR | O_CREAT | O_APPEND, 0666);
	fcntl(ready_lock, F_OFD_SETLK, &lock);
	dprintf(ready_lock, "%d\n", run);
	if (option("pidfile")) {
		const int fd = creat("pid", 0644);

		dprintf(fd, "%d\n", getpid());
		close(fd);
	}
	if (option("fd"))
		dprintf(atoi(option("fd")), "\n");
	notify("READY=1");
	dprintf(1, "accepting connections\n");
}

static void tick(void)
{
	const int number = sigtimedwait(&signals, NULL, &(struct timespec){ 0, TICK_MS * 1000000L });

	if (number == SIGWINCH) {
		pending_lines += BURST_LINES;
	} else if (number == SIGUSR1) {
		is_sick = 1;
		fcntl(ready_lock, F_OFD_SETLK, &(struct flock){ .l_type = F_UNLCK });
	} else if (number > 0) {
		record("signal", number);
		while (exists("hold-exit"))
			poll(NULL, 0, TICK_MS);
		finish(0);
	}
}

int main(int argc, char **argv)
{
	static const int handled[] = { SIGTERM, SIGINT, SIGHUP, SIGABRT, SIGUSR1, SIGUSR2, SIGWINCH };
	int crashes;

	if (argc < 3 || chdir(argv[1]))
		return SETUP_FAILED;
	name = basename(argv[1]);
	options = argv + 2;
	if (option("probe"))
		return probe();
	if (option("background"))
		detach();
	for (size_t i = 0; i < sizeof handled / sizeof *handled; i++)
		sigaddset(&signals, handled[i]);
	sigprocmask(SIG_BLOCK, &signals, NULL);
	signal(SIGPIPE, SIG_IGN);
	umask(0);
	open_journal();
	crashes = exists("crash");
	if (option("release"))
		record("release", atoi(option("release")));
	record("start", crashes);
	if (flock(open("alone", O_RDWR | O_CREAT, 0666), LOCK_EX | LOCK_NB))
		record("duplicate", 0);
	if (!has_secrets())
		finish(SETUP_FAILED);
	if (exists("quit"))
		finish(0);
	start_thread(write_lines, 0);
	if (crashes) {
		for (int i = 0; i < CRASH_TICKS; i++)
			tick();
		finish(1);
	}
	do
		tick();
	while (exists("hold-ready"));
	if (option("job"))
		finish(0);
	become_ready();
	for (unsigned count = 0;; count++) {
		if (count % 5 == 0 && !is_sick && getenv("WATCHDOG_USEC"))
			notify("WATCHDOG=1");
		if (exists("die"))
			finish(1);
		tick();
	}
}
