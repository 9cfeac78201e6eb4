#!/usr/bin/perl -T
# Calls the plugin in the order of qemu-server, on a cluster of three daemons. tests/tests/e2e/proxmox.rs starts it.
# Arguments: the program, a scratch directory, and the directory and process of each daemon. They are tainted, like Proxmox's input.

use strict;
use warnings;

use File::Path qw(make_path);
use JSON::PP qw(decode_json);
use List::Util qw(any);
use Scalar::Util qw(tainted);
use Sub::Util qw(set_subname);
use Test::More;
use Time::HiRes qw(sleep);

use Qemu;
use TestPlugin;

my $MIB = 1 << 20;
my $TAINT = substr $ARGV[0], 0, 0;
my ($program, $scratch, @daemons) = map { /\A(.*)\z/sx } @ARGV;
my (%dirs, %pids);
($dirs{$_}, $pids{$_}) = splice @daemons, 0, 2 for qw(n1 n2 n3);
# The LVM of this machine, if any, reads tests/lvm.conf.
local %ENV = (PATH => '/usr/sbin:/usr/bin:/sbin:/bin', LVM_SYSTEM_DIR => 'tests');
local $SIG{ALRM} = sub { BAIL_OUT('the test hangs') };
local $SIG{PIPE} = 'IGNORE';
alarm 400;
TestPlugin->configure($program, $scratch);

my $plugin = 'TestPlugin';
my $id = "store$TAINT";
my $scfg;

sub on {
    my ($node) = @_;
    PVE::INotify::set_nodename($node);
    return $scfg = { 'xsan-socket' => "$dirs{$node}/admin.sock$TAINT" };
}

sub xsan {
    my (@arguments) = @_;
    my @command = ($program, "--admin=$scfg->{'xsan-socket'}", '--output=json', @arguments);
    my ($has_succeeded, $output, $errors) = PVE::Storage::Custom::XsanPlugin::execute(undef, undef, @command);
    return $has_succeeded ? decode_json($output) : die $errors;
}

sub error_of {
    my ($work) = @_;
    return eval { $work->(); 1 } ? 'no error' : $@;
}

sub until_true {
    my ($condition) = @_;
    sleep 0.1 while !$condition->();
    return;
}

# A busy daemon may be late once.
sub active_status {
    my @status;
    until_true(sub { (@status = $plugin->status($id, $scfg))[3] });
    return @status;
}

sub allocate {
    my ($vmid, $name) = @_;
    return $plugin->alloc_image($id, $scfg, "$vmid$TAINT", 'raw', $name, 8 * 1024) . $TAINT;
}

sub disks {
    my ($vmid) = @_;
    return [sort map { $_->{volid} } @{ $plugin->list_images($id, $scfg, $vmid) }];
}

sub start {
    my ($volname, $snapname, @options) = @_;
    $plugin->activate_volume($id, $scfg, $volname, $snapname);
    my $blockdev = $plugin->qemu_blockdev_options($scfg, $id, $volname, '10.0', { 'snapshot-name' => $snapname });
    return Qemu->start($plugin->monitor_socket(($plugin->parse_volname($volname))[2]), $blockdev, @options);
}

sub stop {
    my ($qemu, $volname) = @_;
    $qemu->stop;
    return $plugin->deactivate_volume($id, $scfg, $volname);
}

# Starts a guest, runs commands of qemu-io, and stops it. Returns their errors.
sub run_guest {
    my ($volname, $snapname, @commands) = @_;
    my $qemu = start($volname, $snapname);
    my $errors = $qemu->io(@commands);
    stop($qemu, $volname);
    return $errors;
}

sub options_and_names_are_checked {
    is error_of(sub { $plugin->on_add_hook($id, $scfg) }), 'no error', 'the defaults are valid';
    like error_of(sub { $plugin->on_add_hook($id, { %{$scfg}, pool => '--help' }) }), qr/pool.*--help.*xsan[ ]pool/x, 'a wrong pool';
    like error_of(sub { $plugin->on_add_hook('s' x 50, $scfg) }), qr/xsan-prefix/x, 'a long ID';
    like error_of(sub { $plugin->alloc_image($id, $scfg, 1, 'qcow2', undef, 4) }), qr/raw/x, 'a wrong format';
    like error_of(sub { allocate(1, 'vm-2-disk-0') }), qr/must[ ]begin[ ]with[ ]vm-1-/x, 'the disk of another guest';
    like error_of(sub { allocate(1, "vm-1-`touch $scratch/x`") }), qr/not[ ]the[ ]name/x, 'a command in a name';
    like error_of(sub { $plugin->volume_snapshot($scfg, $id, 'vm-1-a', "a; touch $scratch/x") }), qr/cannot[ ]use/x, 'in a snapshot';
    ok !-e "$scratch/x", 'no shell has run';
    my ($total, $free, $used) = active_status();
    ok $free > 100 * $MIB && $total == $free + $used, 'the status';
    return;
}

sub only_imports_activate_by_path {
    my $volname = allocate(99);
    my $mappings_by = sub {
        my (@callers) = @_;
        my ($call, $before) = (set_subname('PVE::Storage::path', sub { $plugin->path($scfg, $volname, $id) }), $plugin->mappings);
        for my $name (@callers) {
            my $inner = $call;
            $call = set_subname($name, sub { $inner->() });
        }
        $call->();
        return $plugin->mappings - $before;
    };
    is $mappings_by->('clone_disk_copy_data'), 1, 'an EFI import';
    is $mappings_by->(('PVE::API2::Qemu::__ANON__') x 2, 'create_disks'), 1, 'a live import';
    is $mappings_by->('PVE::API2::Qemu::__ANON__'), 0, 'another request';
    is $mappings_by->('mirror', 'clone_disk'), 0, 'the move of a running disk';
    return $plugin->free_image($id, $scfg, $volname);
}

sub disks_have_snapshots_and_grow {
    my @names = map { allocate(100, $_) } undef, undef, qw(vm-100-cloudinit vm-100-state-a_b vm-100-fleece-0);
    is "@names[0, 1]", 'vm-100-disk-0 vm-100-disk-1', 'disks are numbered';
    is $plugin->alloc_image('other', $scfg, 100, 'raw', undef, 4), 'vm-100-disk-0', 'another storage has its own names';
    my $disk = shift @names;
    my $path = $plugin->path($scfg, $disk, $id);
    ok $path eq '/dev/xsan/store.vm-100-disk-0' && !tainted($path), 'the path can be used in commands';
    $plugin->free_image($id, $scfg, $_) for @names;
    is_deeply disks(100), ['store:vm-100-disk-0'], 'the others are gone';

    my $qemu = start($disk);
    is $qemu->io('write -q -P 1 0 1M', 'flush'), q{}, 'the guest writes';
    $plugin->volume_snapshot($scfg, $id, $disk, 'one');
    $plugin->volume_resize($scfg, $id, $disk, 12 * $MIB, 1);
    $qemu->execute('block_resize', 'node-name' => 'top', size => 12 * $MIB);
    is $qemu->io('write -q -P 2 0 1M', 'write -q 11M 1M'), q{}, 'an idle guest has seen the new size at once';
    like error_of(sub { $plugin->volume_snapshot_rollback($scfg, $id, $disk, 'one') }), qr/in[ ]use/x, 'no rollback under it';
    stop($qemu, $disk);
    my $clone = $plugin->clone_image($scfg, $id, $disk, 101, 'one');
    $plugin->volume_snapshot_rollback($scfg, $id, $disk, 'one');
    is run_guest($_, undef, 'read -q -P 1 0 1M'), q{}, "$_ has the snapshot's data" for $disk, $clone;
    like run_guest($disk, 'one', 'read -q -P 2 0 1M'), qr/verification[ ]failed/x, 'other data would be noticed';
    is_deeply [map { $_->{name} } @{ xsan(qw(snapshot list store.vm-100-disk-0)) }], ['pve.one'], 'no snapshot is added';
    is $plugin->rename_volume($scfg, $id, $clone, 100), 'store:vm-100-disk-1', 'a disk changes its owner';
    $plugin->free_image($id, $scfg, $_) for $disk, 'vm-100-disk-1';
    is_deeply [disks(), xsan(qw(snapshot list))], [[], []], 'snapshots are deleted with their disk';
    return;
}

sub templates_are_cloned_and_copied {
    my $disk = allocate(200);
    is run_guest($disk, undef, 'write -q -P 3 1M 1M'), q{}, 'the guest writes';
    my $template = $plugin->create_base($id, $scfg, $disk);
    my $clone = $plugin->clone_image($scfg, $id, $template, 201);
    is_deeply disks(), ['store:base-200-disk-0', 'store:base-200-disk-0/vm-201-disk-0'], 'the list names the template';
    my $reader = start($template);
    on('n2');
    is run_guest($_, undef, 'read -q -P 3 1M 1M'), q{}, "another host reads $_ meanwhile" for $template, $clone;
    on('n1');

    my $transfer = sub {
        my ($mode, $method, @arguments) = @_;
        open my $stream, $mode, "$scratch/stream" or die "cannot open the stream: $!\n";
        my $volid = $plugin->$method($scfg, $id, $stream, @arguments);
        close $stream or die "cannot close the stream: $!\n";
        return $volid;
    };
    $transfer->('>', 'volume_export', $template, 'raw+size');
    my @import = ('<', 'volume_import', 'vm-201-disk-0', 'raw+size', undef, undef, 0);
    like error_of(sub { $transfer->(@import, 0) }), qr/exists/x, 'an import replaces nothing';
    is $transfer->(@import, 1), 'store:vm-201-disk-1', 'it can choose another name';
    is run_guest('vm-201-disk-1', undef, 'read -q -P 3 1M 1M', 'read -q -P 0 2M 6M'), q{}, 'the copy has the data';
    truncate "$scratch/stream", $MIB;
    like error_of(sub { $transfer->(@import, 1) }), qr/instead[ ]of/x, 'a truncated stream is refused';
    is scalar @{ disks(201) }, 2, 'and leaves no disk';
    return;
}

sub installation {
    my ($name) = @_;
    return TestPlugin->configure($program, "$scratch/$name");
}

sub storages_use_only_their_own_disks {
    my $disk = allocate(500);
    $plugin->volume_snapshot($scfg, $id, $disk, 'one');
    $plugin->alloc_image('store.vm-500-x', $scfg, 1, 'raw', undef, 4);
    is_deeply disks(500), ["store:$disk"], 'an overlapping prefix adds no disk';
    xsan(qw(pool create other --replicas 3));

    installation('second');
    for my $pool (undef, 'other') {
        like error_of(sub { $plugin->on_add_hook($id, { %{$scfg}, pool => $pool }) }), qr/another[ ]storage/x, 'the prefix is taken';
    }
    is_deeply disks(), [], 'a storage that was added earlier lists nothing';
    my %calls = (
        (map { $_ => [$id, $scfg, $disk] } qw(activate_volume create_base free_image PVE::Storage::Custom::XsanPlugin::map_volume)),
        (map { $_ => [$scfg, $id, $disk, 'one'] } qw(volume_snapshot volume_snapshot_delete volume_snapshot_rollback)),
        (map { $_ => [$scfg, $id, $disk] } qw(qemu_blockdev_options volume_size_info)),
        clone_image => [$scfg, $id, $disk, 501, 'one'],
        rename_volume => [$scfg, $id, $disk, 501],
        volume_resize => [$scfg, $id, $disk, 12 * $MIB],
    );
    for my $method (sort keys %calls) {
        like error_of(sub { $plugin->$method(@{ $calls{$method} }) }), qr/belongs[ ]to[ ]another/x, "$method is refused";
    }
    is allocate(500), 'vm-500-disk-1', 'it has disks of its own';

    installation('reinstalled');
    my ($owner) = error_of(sub { $plugin->on_add_hook($id, $scfg) }) =~ /--xsan-owner[ ](\w+)/x;
    $plugin->on_add_hook($id, { %{$scfg}, 'xsan-owner' => $owner });
    $plugin->free_image($id, $scfg, $disk);
    xsan(qw(volume restore), "store.$disk");
    xsan(qw(volume set), "store.$disk", qw(--pool other));
    $plugin->on_update_hook_full($id, $scfg, { pool => 'other' });
    is_deeply disks(500), ["store:$disk"], 'a disk stays after a reinstallation, the trash and a move';
    return;
}

# Release 0.2.0, restores and imports create such volumes.
sub disks_without_an_owner_belong_to_the_guest_that_has_them {
    xsan(qw(volume create), "store.vm-600-disk-$_", qw(--size 8MiB)) for 0 .. 2;
    installation('second');
    is_deeply disks(600), [], 'another installation does not list them';
    like error_of(sub { $plugin->free_image($id, $scfg, 'vm-600-disk-0') }), qr/no[ ]owner/x, 'or delete them';

    installation('upgraded');
    my $guests = $plugin->config_dir . '/nodes/n2/qemu-server';
    make_path($guests);
    open my $file, '>', "$guests/600.conf" or die "cannot create a guest: $!\n";
    print {$file} "#was: store:vm-600-disk-2\nscsi0: store:vm-600-disk-0,size=8M\nscsi1: store2:vm-600-disk-2\n",
        "[one]\nscsi1: file=store:base-1-disk-0/vm-600-disk-1\n";
    close $file or die "cannot write a guest: $!\n";
    is_deeply disks(600), [map {"store:vm-600-disk-$_"} 0, 1], 'the disks of a guest are listed';
    $plugin->activate_volume($id, $scfg, 'vm-600-disk-0');
    unlink "$guests/600.conf";
    my ($advice) = error_of(sub { $plugin->activate_volume($id, $scfg, 'vm-600-disk-2') }) =~ /`xsan[ ](.*)`/x;
    like $advice, qr{[ ]proxmox/owner=[0-9a-f]{32}\z}x, 'the format of the label';
    is -s $plugin->config_dir . '/priv/storage/store.xsan-owner', 33, 'and of the file';
    xsan(split q{ }, $advice);
    is_deeply disks(600), [map {"store:vm-600-disk-$_"} 0, 2], 'an activation or the advice records the owner';
    return;
}

sub guests_migrate_live {
    PVE::Cluster::assign(300, 'n1');
    my $disk = allocate(300);
    my $source = start($disk);
    on('n3');
    PVE::Cluster::assign(300, 'n3');
    like error_of(sub { start($disk) }), qr/n1/x, 'a guest whose host responds is not displaced';
    PVE::Cluster::assign(300, 'n1');
    on('n2');
    my $target = start($disk, undef, '-incoming', "unix:$scratch/migration");
    is $source->io('write -q -P 4 0 1M'), q{}, 'the source writes after the target has started';
    $source->execute('migrate', uri => "unix:$scratch/migration");
    until_true(sub { $source->execute('query-migrate')->{status} eq 'completed' });
    until_true(sub { $target->execute('query-status')->{status} ne 'inmigrate' });
    PVE::Cluster::assign(300, 'n2');
    $target->execute('cont');
    is $target->io('read -q -P 4 0 1M', 'write -q -P 5 0 1M'), q{}, 'the target continues';
    on('n1');
    stop($source, $disk);
    is $target->io('write -q -P 6 1M 1M', 'read -q -P 5 0 1M'), q{}, 'the source has cleaned up only its own host';
    is xsan(qw(volume stat store.vm-300-disk-0))->{node}, 'n2', 'the volume has moved';

    my $back = start($disk, undef, '-incoming', 'defer');
    is $back->io('read -q -P 6 1M 1M'), q{}, 'the former source can be the next target';
    return;
}

sub the_permission_ends_with_the_migration {
    PVE::Cluster::assign(330, 'n1');
    my $disk = allocate(330);
    my $running = start($disk);
    is $running->io('write -q -P 1 0 4k'), q{}, 'the guest writes';
    on('n2');
    my $blockdev = $plugin->qemu_blockdev_options($scfg, $id, $disk, '10.0', {});
    start($disk, undef, '-incoming', 'defer')->end_by('TERM');
    $plugin->deactivate_volume($id, $scfg, $disk);
    like error_of(sub { Qemu->start("$scratch/late.qmp", $blockdev) }), qr/n1/x, 'a deactivation ends it';
    start($disk, undef, '-incoming', 'defer')->end_by('TERM');
    PVE::Cluster::assign(330, 'n2');
    like error_of(sub { start($disk) }), qr/n1/x, 'so does a local start';
    is $running->io('write -q -P 2 0 4k'), q{}, 'the guest has kept its disk';
    on('n1');
    return stop($running, $disk);
}

sub only_a_guest_of_another_host_may_migrate {
    my $disk = allocate(310);
    my $running = start($disk);
    is $running->io('write -q -P 1 0 4k'), q{}, 'the guest writes';
    on('n2');
    like error_of(sub { start($disk) }), qr/n1/x, 'a guest that Proxmox does not list is refused';
    PVE::Cluster::assign(310, 'n2');
    PVE::Cluster::unload();
    like error_of(sub { start($disk) }), qr/n1/x, 'so is a local one, if the caller has not loaded the list';
    PVE::Cluster::assign(310, 'n1');
    PVE::Cluster::unload();
    stop(start($disk, undef, '-incoming', 'defer'), $disk);
    is $running->io('write -q -P 2 0 4k'), q{}, 'the guest has kept its disk';
    on('n1');
    return stop($running, $disk);
}

sub a_socket_without_a_process_keeps_no_device {
    my $qemu = start(allocate(320));
    PVE::Cluster::assign(320, 'n2');
    my $has_left = sub {
        $plugin->status($id, $scfg);
        return any { $_ == 320 } $plugin->remote_guests;
    };
    ok !$has_left->(), 'a guest with a process here keeps its devices';
    $qemu->end_by('KILL');
    ok -S $plugin->monitor_socket(320) && $has_left->(), 'one that has crashed does not';
    return;
}

sub guests_restart_after_a_failure {
    PVE::Cluster::assign(400, 'n3');
    on('n3');
    my $disk = allocate(400);
    $plugin->volume_snapshot($scfg, $id, $disk, 'empty');
    $plugin->activate_volume($id, $scfg, $disk);
    my $blockdev = $plugin->qemu_blockdev_options($scfg, $id, $disk, '10.0', {});
    my $old = Qemu->start("$scratch/old.qmp", { %{$blockdev}, 'reconnect-delay' => 3 });
    is $old->io('write -q -P 7 0 1M'), q{}, 'the guest writes';

    # This guest was migrated there, and has not written since.
    my $unwritten = allocate(401);
    on('n2');
    my $source = start($unwritten);
    PVE::Cluster::assign(401, 'n2');
    on('n3');
    $plugin->activate_volume($id, $scfg, $unwritten);
    my $migrated = Qemu->start("$scratch/migrated.qmp", { %{$blockdev}, export => 'store.vm-401-disk-0', 'reconnect-delay' => 3 });
    $source->stop;
    PVE::Cluster::assign(401, 'n1');
    kill 'STOP', $pids{n3};

    PVE::Cluster::assign(400, 'n1');
    on('n1');
    my @warnings;
    local $SIG{__WARN__} = sub { push @warnings, @_ };
    is run_guest($disk, undef, 'read -q -P 7 0 1M'), q{}, 'another host starts it';
    like "@warnings", qr/fenced[ ]qemu.*n3/x, 'the task log says what has happened';
    my ($total, $free) = active_status();
    ok $total > 100 * $MIB && $free > 100 * $MIB, 'the storage is usable';
    is error_of(sub { $plugin->volume_snapshot_rollback($scfg, $id, $disk, 'empty') }), 'no error', 'nothing needs a release';

    my $restarted = start($unwritten);

    kill 'CONT', $pids{n3};
    like $migrated->io('write -q -P 8 0 1M'), qr/failed/x, 'standby does not let an old guest take the disk';
    is $restarted->io('read -q -P 0 0 1M'), q{}, 'the new guest keeps it';
    like $old->io('write -q -P 8 0 1M'), qr/failed/x, 'the old guest cannot write, although nobody uses the disk';
    PVE::Cluster::assign(400, 'n3');
    on('n3');
    is run_guest($disk, undef, 'read -q -P 0 0 1M', 'write -q 0 4k'), q{}, 'a new guest on that host can';
    return;
}

sub the_status_needs_no_quorum {
    kill 'STOP', @pids{qw(n2 n3)};
    until_true(sub { !($plugin->status($id, $scfg))[3] });
    is_deeply [$plugin->status($id, $scfg)], [0, 0, 0, 0], 'the storage is inactive';
    kill 'CONT', @pids{qw(n2 n3)};
    return;
}

on('n1');
xsan(qw(grant default deny --yes)) if $> == 0;
for my $name (qw(
    options_and_names_are_checked disks_have_snapshots_and_grow templates_are_cloned_and_copied guests_migrate_live
    storages_use_only_their_own_disks disks_without_an_owner_belong_to_the_guest_that_has_them
    only_a_guest_of_another_host_may_migrate a_socket_without_a_process_keeps_no_device
    the_permission_ends_with_the_migration only_imports_activate_by_path
    guests_restart_after_a_failure the_status_needs_no_quorum
)) {
    on('n1');
    installation(q{.});
    subtest $name => __PACKAGE__->can($name);
}
done_testing;
