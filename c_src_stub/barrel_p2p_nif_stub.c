/* SPDX-License-Identifier: Apache-2.0
 *
 * A stub of the Rust core, in which the native functions of barrel_p2p_nif raise
 * native_stub. It lets the Erlang code compile, load and pass dialyzer without
 * a Rust toolchain. It is not a fallback: barrel_p2p_native refuses it, so
 * neither the application nor the carrier starts with it.
 *
 * Add a new native function to barrel_p2p_nif.erl, to the crate barrel_nif and
 * to the table below. barrel_p2p_nif_contract_tests compares the three.
 */
#include <erl_nif.h>

/*      name              arity */
#define BOUNDARY(F)              \
    /* library */                \
    F(log_attach,             1) \
    F(log_drain,              0) \
    F(log_level,              1) \
    /* identity and trust */     \
    F(generate_keypair,       0) \
    F(load_keypair,           1) \
    F(save_keypair,           3) \
    F(ensure_keypair,         1) \
    F(read_key_file,          1) \
    F(rotate_keypair,         2) \
    F(fingerprint,            1) \
    F(trust_open,             3) \
    F(trust_set_mode,         2) \
    F(trust_mode,             1) \
    F(trust_lookup,           2) \
    F(trust_store,            4) \
    F(trust_delete,           2) \
    F(trust_check,            3) \
    F(trust_list,             1) \
    F(trust_refused,          1) \
    F(trust_counts,           1) \
    F(trust_mark_seen,              2) \
    /* tokens */                 \
    F(authority_init,         2) \
    F(authority_create,       2) \
    F(authority_list,         1) \
    F(authority_show,         1) \
    F(authority_tool_token,   2) \
    F(authority_revoke,       4) \
    F(token_clients,          1) \
    F(token_statements,       1) \
    F(token_statement_ids,    1) \
    F(token_show,             1) \
    F(token_open,             1) \
    F(token_check_disk,       2) \
    F(token_use_disk,         2) \
    F(token_cookie,           1) \
    F(token_status,           1) \
    F(token_revoke,           2) \
    /* endpoint files */         \
    F(lease_publish,          4) \
    F(lease_renew,            1) \
    F(lease_release,          1) \
    F(lease_lookup,           2) \
    F(lease_list,             1) \
    F(node_dir_open,          5) \
    F(node_dir_unused,        3) \
    F(node_dir_has_entries,   2) \
    F(node_dir_birth,         1) \
    F(node_dir_record_origin, 1) \
    /* the endpoint */           \
    F(node_open,              1) \
    F(node_alone,             2) \
    F(node_close,             2) \
    F(node_acceptor,          2) \
    F(node_secret,            3) \
    F(node_confirm_vm,        1) \
    F(node_info,              1) \
    F(node_last_links,        1) \
    F(node_links,             1) \
    F(node_path_report,       1) \
    F(node_socket_drops,      1) \
    F(node_sources,           2) \
    F(node_identify,          4) \
    F(node_migrate,           5) \
    F(node_idle_timeout,      2) \
    F(node_cut,               2) \
    F(node_distrust,          2) \
    F(node_exclude,           2) \
    F(node_write_key,         2) \
    F(rotate_certificate,     2) \
    /* gossip */                 \
    F(gossip_start,           2) \
    F(gossip_dial_info,             4) \
    F(gossip_join,            2) \
    F(gossip_watchdog,        2) \
    F(gossip_leave,           1) \
    F(gossip_addresses,       4) \
    F(gossip_forget,          3) \
    F(gossip_remembered,      2) \
    F(gossip_views,           2) \
    F(gossip_tree,            2) \
    F(gossip_refusals,        2) \
    F(gossip_sync_lags,       2) \
    F(gossip_apply,           3) \
    F(gossip_broadcast,       3) \
    F(gossip_take,            2) \
    /* the clock */              \
    F(clock_now,              0) \
    F(clock_step,             0) \
    F(hlc_now,                0) \
    F(hlc_update,             2) \
    F(cron_times,             3) \
    /* maps */                   \
    F(map_id,                 1) \
    F(map_open,               4) \
    F(map_close,              3) \
    F(map_put,                5) \
    F(map_edit,               5) \
    F(map_recall,             6) \
    F(map_remove,             4) \
    F(map_erase,              4) \
    F(map_remove_exact,       5) \
    F(map_await_copies,       6) \
    F(map_reject,             4) \
    F(map_show,               4) \
    F(map_sort,               4) \
    F(map_stamp,              4) \
    F(map_marks,              2) \
    F(map_load,               3) \
    F(map_flush,              3) \
    F(map_pursue,             5) \
    F(map_stats,              2) \
    F(map_absences,           2) \
    F(map_note_dropped,       3) \
    /* one dist channel */       \
    F(dist_open,              3) \
    F(dist_reopen,            3) \
    F(dist_backlog,           3) \
    F(dist_move,              2) \
    F(dist_keep,              2) \
    F(node_port_closed,       2) \
    F(node_is_answering,      2) \
    F(node_poll_vm,           2) \
    F(dist_owner,             3) \
    F(dist_peer,              1) \
    F(dist_port_token,        1) \
    F(dist_port_timing,       1) \
    F(dist_send,              2) \
    F(dist_recv,              2) \
    F(dist_tick,              1) \
    F(dist_stat,              1) \
    F(dist_close,             1) \
    /* streams */                \
    F(stream_tag,             3) \
    F(stream_open,            4) \
    F(stream_owner,           4) \
    F(stream_active,          2) \
    F(stream_priority,        2) \
    F(stream_send,            3) \
    F(stream_recv,            2) \
    F(stream_recv_large,      2) \
    F(stream_give_up,         1) \
    F(stream_close,           1) \
    F(stream_reset,           2) \
    F(stream_info,            1) \
    F(stream_list,            1)

static ERL_NIF_TERM native_stub(ErlNifEnv *env, int argc, const ERL_NIF_TERM argv[])
{
    (void)argc;
    (void)argv;
    return enif_raise_exception(env, enif_make_atom(env, "native_stub"));
}

/* The only function that returns. It identifies this library as the stub. */

static ERL_NIF_TERM build_info(ErlNifEnv *env, int argc, const ERL_NIF_TERM argv[])
{
    ERL_NIF_TERM map = enif_make_new_map(env);

    (void)argc;
    (void)argv;
    enif_make_map_put(env, map, enif_make_atom(env, "kind"), enif_make_atom(env, "stub"), &map);
    enif_make_map_put(env, map, enif_make_atom(env, "name"), enif_make_atom(env, "barrel_p2p_nif"), &map);
    return map;
}

#define ROW(name, arity) {#name, arity, native_stub, 0},

static ErlNifFunc functions[] = {
    {"build_info", 0, build_info, 0},
    BOUNDARY(ROW)
};

ERL_NIF_INIT(barrel_p2p_nif, functions, NULL, NULL, NULL, NULL)
