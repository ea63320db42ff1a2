/* SPDX-License-Identifier: Apache-2.0
 *
 * The NIFs of `shop_journal`. They take no virtual time, so a kill never loses a record. */
#include <erl_nif.h>

#include "world.h"

static ERL_NIF_TERM report_term(ErlNifEnv *env, char kind, ERL_NIF_TERM term) {
    ErlNifBinary bytes;
    if (!enif_term_to_binary(env, term, &bytes))
        return enif_make_badarg(env);
    world_report(kind, world->threads[world->running].vm, bytes.data, bytes.size);
    enif_release_binary(&bytes);
    return enif_make_atom(env, "ok");
}

static ERL_NIF_TERM record(ErlNifEnv *env, int count, const ERL_NIF_TERM arguments[]) {
    (void)count;
    return report_term(env, 'r', arguments[0]);
}

static ERL_NIF_TERM answer(ErlNifEnv *env, int count, const ERL_NIF_TERM arguments[]) {
    world->threads[CONDUCTOR].continues_at = world->now;
    return report_term(env, 'a', enif_make_tuple_from_array(env, arguments, count));
}

__attribute__((constructor)) static void map_world(void) {
    world_map();
}

static ErlNifFunc functions[] = {{"record", 1, record, 0}, {"answer", 2, answer, 0}};

ERL_NIF_INIT(shop_journal, functions, NULL, NULL, NULL, NULL)
