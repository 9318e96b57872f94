//! Connections to an instance's ports.

use control_api::call::PortForwardQuery;

use super::*;

/// Answers in capitals, once the whole request is there.
const LOOPBACK_SERVER: &str = "exec perl -MIO::Socket::INET -e '$s = IO::Socket::INET->new(Listen => 5, \
    LocalAddr => \"127.0.0.1:6060\"); $| = 1; print \"listening\\n\"; while ($c = $s->accept) { print $c uc join \"\", <$c>; close $c }'";

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_forwarded_connection_reaches_the_instances_own_loopback() {
    let site = Site::new();
    let driver = site.open();
    let inside = driver.inside().unwrap();
    let mut run = shell(LOOPBACK_SERVER);
    run.ports.clear();
    driver.run(&id(1), "edge-1", &run);
    wait_for("the server", || site.log(&id(1)).contains("listening"));
    let forward = |port| {
        let (input, query) = (
            [Frame::Input("hello".into()), Frame::InputEnds],
            PortForwardQuery { port },
        );
        call(&input, |ends| inside.port_forward(&id(1), query, ends))
    };
    let answer = vec![
        Frame::Taken,
        Frame::Output("HELLO".into()),
        Frame::OutputEnds,
    ];
    assert_eq!(forward(6060), (answer, Ok(0)));
    let (frames, outcome) = forward(6061);
    assert_eq!(frames, []);
    assert!(
        outcome
            .unwrap_err()
            .contains("port 6061 of the instance: Connection refused")
    );
    stop_and_wait(&driver, &id(1));
}
