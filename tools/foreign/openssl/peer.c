/* SPDX-License-Identifier: Apache-2.0
 *
 * One end of a link, on OpenSSL's QUIC. It follows docs/reference/wire.md, and shares no code with the
 * library. It exchanges hellos of version 1 on loopback, and prints the result.
 *
 *   peer initiator|acceptor PORT GROUPS SECRET OWN_NAME OTHER_NAME [exporter|signature|version]
 *
 * The last argument names a field to send wrong. cert.pem and key.pem are in the current directory.
 */
#include <arpa/inet.h>
#include <openssl/err.h>
#include <openssl/hmac.h>
#include <openssl/quic.h>
#include <openssl/ssl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define REQUIRE(condition) ((condition) ? (void)0 : fail(#condition))

enum role { INITIATOR = 1, ACCEPTOR = 2 };
enum offset { VERSION = 16, ROLE = 25, EXPORTER = 26, KEY = 58, INCARNATION = 90, CLIENT = 98, NAMES = 99 };
enum size { LABEL_SIZE = 16, EXPORTER_SIZE = 32, KEY_SIZE = 32, SIGNATURE_SIZE = 64, PROOF_SIZE = 32 };
enum { MAX_HELLO = 1073, TIME_LIMIT_S = 60 };

static const uint8_t ALPN[] = "\014barrel-p2p/1";
static const char *secret;
static const char *wrong_field = "";

static void fail(const char *condition) {
    fprintf(stderr, "not true: %s\n", condition);
    ERR_print_errors_fp(stderr);
    exit(2);
}

/* QUIC and TLS */

static int accept_any_chain(int is_valid, X509_STORE_CTX *chain) {
    return 1;
}

static int select_alpn(SSL *link, const uint8_t **chosen, uint8_t *chosen_size, const uint8_t *offer,
                       unsigned offer_size, void *argument) {
    int result = SSL_select_next_proto((uint8_t **)chosen, chosen_size, ALPN, sizeof ALPN - 1, offer, offer_size);
    return result == OPENSSL_NPN_NEGOTIATED ? SSL_TLSEXT_ERR_OK : SSL_TLSEXT_ERR_ALERT_FATAL;
}

static SSL_CTX *create_context(const SSL_METHOD *method, const char *groups) {
    SSL_CTX *context = SSL_CTX_new(method);
    REQUIRE(context && SSL_CTX_set1_groups_list(context, groups));
    REQUIRE(SSL_CTX_use_certificate_chain_file(context, "cert.pem"));
    REQUIRE(SSL_CTX_use_PrivateKey_file(context, "key.pem", SSL_FILETYPE_PEM));
    SSL_CTX_set_verify(context, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, accept_any_chain);
    SSL_CTX_set_alpn_select_cb(context, select_alpn, NULL);
    SSL_CTX_set_num_tickets(context, 0);
    return context;
}

static void report_close(SSL *link) {
    SSL_CONN_CLOSE_INFO info;
    REQUIRE(SSL_get_conn_close_info(link, &info, sizeof info));
    const char *layer = info.flags & SSL_CONN_CLOSE_FLAG_TRANSPORT ? "transport" : "application";
    printf("closed: %s %u %.*s\n", layer, (unsigned)info.error_code, (int)info.reason_len, info.reason);
    exit(1);
}

static SSL *dial_link(int fd, struct sockaddr_in address, const char *groups) {
    REQUIRE(connect(fd, (struct sockaddr *)&address, sizeof address) == 0);
    SSL *link = SSL_new(create_context(OSSL_QUIC_client_method(), groups));
    REQUIRE(link && SSL_set_fd(link, fd) && SSL_set_tlsext_host_name(link, "barrel-p2p"));
    REQUIRE(SSL_set_alpn_protos(link, ALPN, sizeof ALPN - 1) == 0);
    if (SSL_connect(link) != 1) report_close(link);
    return link;
}

static SSL *accept_link(int fd, struct sockaddr_in address, const char *groups) {
    REQUIRE(bind(fd, (struct sockaddr *)&address, sizeof address) == 0);
    SSL *listener = SSL_new_listener(create_context(OSSL_QUIC_server_method(), groups), 0);
    REQUIRE(listener && SSL_set_fd(listener, fd) && SSL_listen(listener));
    puts("listening");
    fflush(stdout);
    SSL *link = SSL_accept_connection(listener, 0);
    REQUIRE(link);
    return link;
}

static void read_exactly(SSL *link, uint8_t *bytes, size_t size) {
    for (size_t done = 0, count = 0; done < size; done += count) {
        if (!SSL_read_ex(link, bytes + done, size - done, &count)) report_close(link);
    }
}

/* The hello */

static void write_exporter(SSL *link, uint8_t *out) {
    const char *label = "EXPERIMENTAL barrel_p2p hello";
    REQUIRE(SSL_export_keying_material(link, out, EXPORTER_SIZE, label, strlen(label), NULL, 0, 0) == 1);
}

static size_t write_name(uint8_t *out, const char *name) {
    REQUIRE(strlen(name) <= UINT8_MAX);
    out[0] = strlen(name);
    memcpy(out + 1, name, out[0]);
    return 1 + out[0];
}

static void write_proof(const uint8_t *hello, size_t signed_size, uint8_t *out) {
    enum { PREFIX_SIZE = LABEL_SIZE + 1 + EXPORTER_SIZE };
    uint8_t input[PREFIX_SIZE + MAX_HELLO] = "barrel_p2p proof";
    input[LABEL_SIZE] = hello[ROLE];
    memcpy(input + LABEL_SIZE + 1, hello + EXPORTER, EXPORTER_SIZE);
    memcpy(input + PREFIX_SIZE, hello, signed_size);
    REQUIRE(HMAC(EVP_sha256(), secret, strlen(secret), input, PREFIX_SIZE + signed_size, out, NULL));
}

static void send_hello(SSL *link, enum role role, const char *sender, const char *expected) {
    uint8_t hello[MAX_HELLO] = "barrel_p2p hello";
    size_t key_size = KEY_SIZE, signature_size = SIGNATURE_SIZE, size = NAMES;
    EVP_PKEY *key = EVP_PKEY_Q_keygen(NULL, NULL, "ED25519");
    REQUIRE(key && EVP_PKEY_get_raw_public_key(key, hello + KEY, &key_size));
    hello[VERSION] = strcmp(wrong_field, "version") == 0 ? 99 : 1;
    hello[ROLE] = role;
    hello[INCARNATION + 7] = 1;
    write_exporter(link, hello + EXPORTER);
    if (strcmp(wrong_field, "exporter") == 0) hello[EXPORTER] ^= 1;
    size += write_name(hello + size, sender);
    size += write_name(hello + size, expected);

    EVP_MD_CTX *signer = EVP_MD_CTX_new();
    REQUIRE(EVP_DigestSignInit(signer, NULL, NULL, NULL, key) == 1);
    REQUIRE(EVP_DigestSign(signer, hello + size, &signature_size, hello, size) == 1);
    if (strcmp(wrong_field, "signature") == 0) hello[size] ^= 1;
    size += SIGNATURE_SIZE;
    write_proof(hello, size, hello + size);
    size += PROOF_SIZE;

    uint16_t length = htons(size);
    if (SSL_write(link, &length, sizeof length) <= 0 || SSL_write(link, hello, size) <= 0) report_close(link);
}

/* The node has never rotated its key, so its hello has no vouchers. */
static void check_hello(SSL *link, enum role role, const char *sender, const char *expected) {
    uint8_t hello[MAX_HELLO], names[2 * (1 + UINT8_MAX)], exporter[EXPORTER_SIZE], proof[PROOF_SIZE];
    size_t names_size = write_name(names, sender);
    names_size += write_name(names + names_size, expected);
    size_t signature_at = NAMES + names_size, proof_at = signature_at + SIGNATURE_SIZE;

    uint16_t length;
    read_exactly(link, (uint8_t *)&length, sizeof length);
    REQUIRE(ntohs(length) == proof_at + PROOF_SIZE);
    read_exactly(link, hello, ntohs(length));
    REQUIRE(memcmp(hello, "barrel_p2p hello", LABEL_SIZE) == 0);
    REQUIRE(hello[VERSION] == 1 && hello[ROLE] == role && hello[CLIENT] == 0);
    REQUIRE(memcmp(hello + NAMES, names, names_size) == 0);
    write_exporter(link, exporter);
    REQUIRE(memcmp(hello + EXPORTER, exporter, EXPORTER_SIZE) == 0);
    write_proof(hello, proof_at, proof);
    REQUIRE(memcmp(hello + proof_at, proof, PROOF_SIZE) == 0);

    EVP_PKEY *key = EVP_PKEY_new_raw_public_key(EVP_PKEY_ED25519, NULL, hello + KEY, KEY_SIZE);
    EVP_MD_CTX *verifier = EVP_MD_CTX_new();
    REQUIRE(key && EVP_DigestVerifyInit(verifier, NULL, NULL, NULL, key) == 1);
    REQUIRE(EVP_DigestVerify(verifier, hello + signature_at, SIGNATURE_SIZE, hello, signature_at) == 1);
}

int main(int count, char **arguments) {
    REQUIRE(count == 7 || count == 8);
    const char *groups = arguments[3], *own = arguments[5], *other = arguments[6];
    secret = arguments[4];
    if (count == 8) wrong_field = arguments[7];
    alarm(TIME_LIMIT_S);
    int fd = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK, 0);
    struct sockaddr_in address = {
        .sin_family = AF_INET, .sin_port = htons(atoi(arguments[2])), .sin_addr = {htonl(INADDR_LOOPBACK)}};

    SSL *link;
    if (strcmp(arguments[1], "initiator") == 0) {
        link = dial_link(fd, address, groups);
        send_hello(link, INITIATOR, own, other);
        check_hello(link, ACCEPTOR, other, "");
    } else {
        link = accept_link(fd, address, groups);
        REQUIRE(SSL_set_incoming_stream_policy(link, SSL_INCOMING_STREAM_POLICY_ACCEPT, 0));
        check_hello(link, INITIATOR, other, own);
        send_hello(link, ACCEPTOR, own, "");
        /* The node opens a second stream only after it has accepted the hello. */
        if (!SSL_accept_stream(link, 0)) report_close(link);
    }
    printf("accepted: %s\n", SSL_get0_group_name(link));
    SSL_shutdown_ex(link, SSL_SHUTDOWN_FLAG_RAPID | SSL_SHUTDOWN_FLAG_NO_STREAM_FLUSH, NULL, 0);
    return 0;
}
