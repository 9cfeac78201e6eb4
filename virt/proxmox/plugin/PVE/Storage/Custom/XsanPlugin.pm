package PVE::Storage::Custom::XsanPlugin;

# The storage type `xsan` of Proxmox VE (docs/install/proxmox.md). It only translates: `xsan proxmox` makes the decisions.

use strict;
use warnings;

use File::Basename qw(basename);
use IPC::Open3 qw(open3);
use JSON::PP ();
use List::Util qw(any min);
use Symbol qw(gensym);

use PVE::Cluster;
use PVE::INotify;
use parent qw(PVE::Storage::Plugin);

my $NEWEST_API = 17;
my $IMPORT_FRAMES = 8;
my $PATH = '/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin';

# The states of a disk in which it has a feature.
my %FEATURES = (
    clone => [qw(template snapshot)],
    copy => [qw(disk template snapshot)],
    rename => [qw(disk)],
    snapshot => [qw(disk snapshot)],
    sparseinit => [qw(disk template)],
    template => [qw(disk)],
);

push @PVE::Storage::Plugin::SHARED_STORAGE, 'xsan';

# Proxmox refuses a plugin that is newer than itself, and warns of an older one.
sub api { return min($NEWEST_API, PVE::Storage::APIVER()) }

sub type { return 'xsan' }

sub plugindata {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1, rootdir => 1 }],
        format => [{ raw => 1 }, 'raw'],
                meta => { 'display-name' => 'XSAN' },
        'advanced-properties' => { 'xsan-owner' => 1, 'xsan-socket' => 1 },
        'sensitive-properties' => {},
    };
}

sub properties {
    return {
        'xsan-owner' => {
            description => 'Owner ID of a storage that no longer exists, whose disks the new one takes over.',
            type => 'string',
            pattern => '[0-9a-f]{32}',
        },
        'xsan-prefix' => {
            description => 'Prefix of the names of the XSAN volumes. Default: the ID of the storage.',
            type => 'string',
            pattern => '[A-Za-z0-9_][A-Za-z0-9._-]*',
        },
        'xsan-socket' => {
            description => 'Admin socket of the XSAN daemon. Default: /var/lib/xsan/admin.sock.',
            type => 'string',
            pattern => '/.+',
        },
    };
}

sub options {
    return {
        (map { $_ => { optional => 1 } } qw(bwlimit content disable nodes pool xsan-socket)),
        (map { $_ => { optional => 1, fixed => 1 } } qw(xsan-owner xsan-prefix)),
    };
}

sub program { return 'xsan' }

sub config_dir { return '/etc/pve' }

sub monitor_socket {
    my ($class, $vmid) = @_;
    return "/run/qemu-server/$vmid.qmp";
}

# No shell sees these texts, and `xsan` checks them.
sub untainted {
    my ($text) = @_;
    return $text =~ /\A([^\0]*)\z/x ? $1 : die "xsan: a name contains a NUL character\n";
}

sub read_all {
    my ($handle) = @_;
    local $/ = undef;
    return untainted(readline($handle) // q{});
}

# Runs a program, and returns whether it has succeeded, its output and its errors.
sub execute {
    my ($input, $output, @command) = @_;
    local $ENV{PATH} = $PATH;
    delete local @ENV{qw(BASH_ENV CDPATH ENV IFS)};
    my $errors = gensym;
    my $is_captured = !defined $output;
    @command = map { untainted($_) } @command;
    my $pid = eval { open3($input, $output, $errors, @command) } // die "xsan: cannot run $command[0]: $!\n";
    my @texts = ($is_captured ? read_all($output) : q{}, read_all($errors));
    waitpid $pid, 0;
    return ($? == 0, @texts);
}

# The hosts of all guests, by their IDs. The hooks of containers have not loaded that list.
sub guest_nodes {
    my $loaded = sub { (PVE::Cluster::get_vmlist() // {})->{ids} // {} };
    PVE::Cluster::cfs_update() if !%{ $loaded->() };
    my $guests = $loaded->();
    return { map { $_ => $guests->{$_}{node} } keys %{$guests} };
}

# The flag that says where the guest of a disk is. There is none for another host.
sub guest_flag {
    my ($class, $volname) = @_;
    my $node = guest_nodes()->{ ($class->parse_volname($volname))[2] } // return '--unknown-guest';
    return $node eq PVE::INotify::nodename() ? '--local-guest' : ();
}

# The file names of the unix sockets that processes have bound. A file can outlive its process, and connecting could end swtpm.
sub bound_sockets {
    open my $table, '<', '/proc/net/unix' or die "xsan: cannot read /proc/net/unix: $!\n";
    my %names = map { m{/([^/\s]+)$}x ? ($1 => 1) : () } readline $table;
    close $table or die "xsan: cannot close /proc/net/unix: $!\n";
    return \%names;
}

# Executes an operation of `xsan proxmox`, and returns its result. Undefined arguments are omitted.
sub xsan {
    my ($class, $storeid, $scfg, $operation, %arguments) = @_;
    my @disk = delete $arguments{disk} // ();
    my $flags = sub {
        my (%values) = @_;
        return map { "--$_=$values{$_}" } grep { defined $values{$_} } sort keys %values;
    };
    my ($has_succeeded, $output, $errors) = execute(
        undef,
        undef,
        $class->program,
        $flags->(admin => $scfg->{'xsan-socket'} // '/var/lib/xsan/admin.sock', output => 'json'),
        'proxmox',
        $flags->(prefix => $scfg->{'xsan-prefix'} // $storeid, pool => $scfg->{pool}),
        $flags->(storage => $storeid, 'config-dir' => $class->config_dir),
        @disk ? $class->guest_flag(@disk) : (),
        $operation,
        $flags->(%arguments),
        q{--},
        @disk,
    );
    return JSON::PP->new->decode($output) if $has_succeeded;
    my $error = eval { JSON::PP->new->decode((split /\n/x, $errors)[-1]) } // { message => $errors || 'it was killed' };
    my $text = join '; ', grep { defined } @{$error}{qw(message next_step)};
    die "xsan: $text\n";
}

sub on_add_hook {
    my ($class, $storeid, $scfg) = @_;
    # An older plugin would not accept this option in storage.cfg.
    my $owner = delete $scfg->{'xsan-owner'};
    $class->xsan($storeid, $scfg, 'add', owner => $owner) if !$scfg->{disable} || defined $owner;
    return;
}

# Proxmox VE 8 has no hook that sees the entire configuration. There, a wrong pool is reported by the status.
sub on_update_hook_full {
    my ($class, $storeid, $scfg, $update, $delete) = @_;
    my %changed = (%{$scfg}, %{$update});
    delete @changed{ @{ $delete // [] } };
    my $needs_check = any { ($changed{$_} // q{}) ne ($scfg->{$_} // q{}) } qw(pool xsan-socket);
    $class->xsan($storeid, \%changed, 'check') if $needs_check && !$changed{disable};
    return;
}

sub activate_storage { return 1 }

sub deactivate_storage { return 1 }

sub status {
    my ($class, $storeid, $scfg) = @_;
    my ($nodes, $own, $sockets) = (guest_nodes(), PVE::INotify::nodename(), bound_sockets());
    # A guest that is migrating here runs already, but opens its TPM state only at the end.
    my $has_process = sub { $sockets->{ basename($class->monitor_socket($_)) } || $sockets->{"$_.swtpm"} };
    my $remote = join q{,}, grep { $nodes->{$_} ne $own && !$has_process->() } keys %{$nodes};
    my $usage = $class->xsan($storeid, $scfg, 'status', 'remote-guests' => $remote || undef);
    return ($usage->{total}, $usage->{free}, $usage->{total} - $usage->{free}, $usage->{active} ? 1 : 0);
}

sub parse_volname {
    my ($class, $volname) = @_;
    my $label = qr/[\w.-]+/ax;
    my ($template, $template_vmid, $name, $kind, $vmid) =
        $volname =~ m{\A (?: (base-(\d+)-$label) / )? ((vm|base)-(\d+)-$label) \z}ax
        or die "xsan: '$volname' is not the name of a disk, such as vm-100-disk-0\n";
    return ('images', $name, $vmid, $template, $template_vmid, $kind eq 'base' ? 1 : undef, 'raw');
}

# Live imports and imports of EFI disks open the path of their source without activating it. Only the call stack shows that.
sub is_import {
    my (undef, $front, $user, @outer) = map { (caller $_)[3] // () } 1 .. $IMPORT_FRAMES;
    return 0 if !defined $user || $front ne 'PVE::Storage::path';
    return $user =~ /(?:\A|::)clone_disk(?:_copy_data)?\z/x
        || ($user eq 'PVE::API2::Qemu::__ANON__' && any {/(?:\A|::)create_disks\z/x} @outer);
}

sub path {
    my ($class, $scfg, $volname, $storeid, $snapname) = @_;
    $class->activate_volume($storeid, $scfg, $volname, $snapname) if is_import();
    my $path = $class->xsan($storeid, $scfg, 'path', disk => $volname, snapshot => $snapname || undef)->{path};
    my ($vtype, undef, $vmid) = $class->parse_volname($volname);
    return wantarray ? ($path, $vmid, $vtype) : $path;
}

sub qemu_blockdev_options {
    my ($class, $scfg, $storeid, $volname, undef, $options) = @_;
    return $class->xsan($storeid, $scfg, 'qemu-options', disk => $volname, snapshot => $options->{'snapshot-name'});
}

sub list_images {
    my ($class, $storeid, $scfg, $vmid, $vollist) = @_;
    my @images;
    for my $image (@{ $class->xsan($storeid, $scfg, 'list') }) {
        my $volid = "$storeid:" . delete $image->{name};
        my $is_wanted = $vollist ? (any { $_ eq $volid } @{$vollist}) : !defined $vmid || $image->{vmid} eq $vmid;
        delete $image->{used} if !defined $image->{used};
        push @images, { %{$image}, volid => $volid, format => 'raw' } if $is_wanted;
    }
    return \@images;
}

sub volume_size_info {
    my ($class, $scfg, $storeid, $volname) = @_;
    my $image = $class->xsan($storeid, $scfg, 'show', disk => $volname);
    return wantarray ? ($image->{size}, 'raw', $image->{used} // 0, undef) : $image->{size};
}

sub alloc_image {
    my ($class, $storeid, $scfg, $vmid, $format, $name, $kib) = @_;
    die "xsan: disks must have the format raw, not '$format'\n" if ($format // 'raw') ne 'raw';
    my $bytes = sprintf '%.0f', $kib * 1024;
    return $class->xsan($storeid, $scfg, 'create', guest => $vmid, name => $name || undef, bytes => $bytes)->{name};
}

sub free_image {
    my ($class, $storeid, $scfg, $volname) = @_;
    $class->xsan($storeid, $scfg, 'delete', disk => $volname);
    return;
}

sub create_base {
    my ($class, $storeid, $scfg, $volname) = @_;
    return $class->xsan($storeid, $scfg, 'template', disk => $volname)->{name};
}

sub clone_image {
    my ($class, $scfg, $storeid, $volname, $vmid, $snapname) = @_;
    return $class->xsan($storeid, $scfg, 'clone', disk => $volname, guest => $vmid, snapshot => $snapname || undef)->{name};
}

sub rename_volume {
    my ($class, $scfg, $storeid, $volname, $vmid, $name) = @_;
    return "$storeid:" . $class->xsan($storeid, $scfg, 'rename', disk => $volname, guest => $vmid, name => $name)->{name};
}

sub volume_resize {
    my ($class, $scfg, $storeid, $volname, $size, $running, $snapname) = @_;
    die "xsan: a snapshot cannot be resized\n" if $snapname;
    my $monitor = $class->monitor_socket(($class->parse_volname($volname))[2]);
    my %arguments = (bytes => sprintf('%.0f', $size), monitor => $running && -S $monitor ? $monitor : undef);
    $class->xsan($storeid, $scfg, 'resize', disk => $volname, %arguments);
    return 1;
}

sub volume_snapshot {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    $class->xsan($storeid, $scfg, 'snapshot', disk => $volname, snapshot => $snapname);
    return;
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    $class->xsan($storeid, $scfg, 'rollback', disk => $volname, snapshot => $snapname);
    return;
}

sub volume_snapshot_delete {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    $class->xsan($storeid, $scfg, 'delete-snapshot', disk => $volname, snapshot => $snapname);
    return;
}

# The file system of a container is in the host's page cache.
sub volume_snapshot_needs_fsfreeze { return 1 }

sub volume_has_feature {
    my ($class, undef, $feature, undef, $volname, $snapname) = @_;
    my $state = $snapname ? 'snapshot' : ($class->parse_volname($volname))[5] ? 'template' : 'disk';
    return (any { $_ eq $state } @{ $FEATURES{$feature} // [] }) ? 1 : 0;
}

# Callers expect the path to exist afterwards. QEMU gives the device up again if it can connect directly.
sub activate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    my $result = $class->xsan($storeid, $scfg, 'activate', disk => $volname, snapshot => $snapname || undef);
    warn "xsan: fenced $_->{description} on $_->{node}, which does not respond\n" for @{ $result->{fenced} };
    warn "xsan: $_->{description} on $_->{node} may still use $volname; see `xsan volume fence --help`\n"
        for @{ $result->{unfenced} };
    $class->map_volume($storeid, $scfg, $volname, $snapname);
    return 1;
}

sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    return $class->unmap_volume($storeid, $scfg, $volname, $snapname);
}

sub map_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    return $class->xsan($storeid, $scfg, 'map', disk => $volname, snapshot => $snapname || undef)->{path};
}

sub unmap_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    $class->xsan($storeid, $scfg, 'unmap', disk => $volname, snapshot => $snapname || undef);
    return 1;
}

sub volume_import_formats {
    my ($class, undef, undef, undef, undef, $base_snapshot, $with_snapshots) = @_;
    return defined $base_snapshot || $with_snapshots ? () : ('raw+size');
}

sub volume_export_formats {
    my ($class, @arguments) = @_;
    return $class->volume_import_formats(@arguments);
}

sub check_stream {
    my ($format, $base_snapshot, $with_snapshots) = @_;
    return if $format eq 'raw+size' && !defined $base_snapshot && !$with_snapshots;
    die "xsan: only complete streams of the format raw+size are supported, without snapshots\n";
}

# Runs `$work` on the device of a disk.
sub with_device {
    my ($class, $storeid, $scfg, $volname, $snapname, $work) = @_;
    $class->activate_volume($storeid, $scfg, $volname, $snapname);
    my $error = eval { $work->($class->map_volume($storeid, $scfg, $volname, $snapname)); 1 } ? undef : $@;
    eval { $class->unmap_volume($storeid, $scfg, $volname, $snapname) } or warn $@;
    die $error if defined $error;
    return;
}

# Returns the number of bytes that `dd` has copied.
sub copy {
    my ($input, $output, @operands) = @_;
    local $ENV{LC_ALL} = 'C';
    my ($has_succeeded, undef, $report) = execute($input, $output, qw(dd bs=1M iflag=fullblock), @operands);
    return $has_succeeded && $report =~ /^(\d+)[ ]byte/mx ? $1 : die "xsan: cannot copy the disk: $report\n";
}

sub volume_export {
    my ($class, $scfg, $storeid, $fh, $volname, $format, $snapname, $base_snapshot, $with_snapshots) = @_;
    check_stream($format, $base_snapshot, $with_snapshots);
    my $export = sub {
        my ($path) = @_;
        open my $device, '<', $path or die "xsan: cannot open $path: $!\n";
        my $size = sysseek $device, 0, 2;
        close $device or die "xsan: cannot close $path: $!\n";
        PVE::Storage::Plugin::write_common_header($fh, $size);
        copy(undef, '>&' . fileno $fh, "if=$path");
    };
    return $class->with_device($storeid, $scfg, $volname, $snapname, $export);
}

sub volume_import {
    my ($class, $scfg, $storeid, $fh, $volname, $format, undef, $base_snapshot, $with_snapshots, $may_rename) = @_;
    check_stream($format, $base_snapshot, $with_snapshots);
    my (undef, $name, $vmid, undef, undef, $is_template) = $class->parse_volname($volname);
    $name =~ s/\Abase-/vm-/x;
    my $label = substr $name, length 'vm';
    my $is_taken = any { $_->{volid} =~ /\Q$label\E\z/x } @{ $class->list_images($storeid, $scfg, $vmid) };
    die "xsan: the disk $volname exists already\n" if $is_taken && !$may_rename;
    my $size = PVE::Storage::Plugin::read_common_header($fh);
    $name = $class->alloc_image($storeid, $scfg, $vmid, 'raw', $is_taken ? undef : $name, $size / 1024);
    my $import = sub {
        my ($path) = @_;
        my $copied = copy('<&' . fileno $fh, undef, "of=$path", 'conv=sparse,notrunc,nocreat,fsync');
        die "xsan: the stream has $copied bytes instead of $size\n" if $copied != $size;
    };
    if (!eval { $class->with_device($storeid, $scfg, $name, undef, $import); 1 }) {
        my $error = $@;
        eval { $class->free_image($storeid, $scfg, $name); 1 } or warn $@;
        die $error;
    }
    return "$storeid:" . ($is_template ? $class->create_base($storeid, $scfg, $name) : $name);
}

1;
