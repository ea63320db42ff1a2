// SPDX-License-Identifier: Apache-2.0

//! Tests of whole gossip nodes. They are one program, so that their helpers are compiled once.

mod absences;
mod ages;
mod backlog;
mod clock_steps;
mod closed_ports;
mod cluster;
mod convergence;
mod copies;
mod dial_back;
mod entries;
mod exchange;
mod floods;
mod goals;
mod history;
mod hostile;
mod idle;
mod keepers;
mod layers;
mod limits;
mod lost_broadcasts;
mod maps;
mod modes;
mod names;
mod net;
mod older;
mod one_way;
mod periodic;
mod presence;
mod rejoins;
mod relays;
mod room;
mod schedules;
mod service_order;
mod signatures;
mod slow;
mod unread;
