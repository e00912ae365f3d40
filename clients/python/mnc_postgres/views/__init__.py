"""Typed views of the tables.

With `--view-schema`, the sink keeps a schema of views that follow the documents. Triggers convert
each document once, when it is written, into *typed rows*, of which the views are projections. They
also note the documents that don't *fit* the plan. Postgres counts the shapes of those, and the plan
grows to hold them. Where typed rows can't be kept, a view *converts* the documents at each read.

    keeper                  when to grow a plan and to change a view, beside the replication
    census                  which forms of values the documents have at which paths
    plan                    the names and types of views and columns
    definition              the SQL that converts documents to a view's rows, and checks their fit
    triggers                the SQL of the typed tables, and of the triggers that write them
    typed_rows              creating, changing and filling the typed tables
    privileges              who owns the typed rows, and who may read them
    progress_view           the view that says how current the other views are
    catalog                 the recorded plans, which change together with their views
    unrecorded              the views that a copy of the schema has left without their plans
    reports                 when a view can change without harming a report
    tuning                  removing the statistics and the index of older sinks
    conversions, quoting    the SQL that converts a value, and that quotes a name
    check                   the part of `--verify` that concerns views
"""
