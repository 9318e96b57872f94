# An update's instance that is adopted after a false loss of history pins no digest for the next version.
seed 1019
leads 1
cluster 0
cluster 0
cluster 0
sleep 3
weft cluster set cluster2 --namespaces shop
weft cluster set cluster0 --labels kind=shop,vault=yes
weft secret set shop/till --cluster cluster0
weft cluster set cluster1 --labels kind=shop,vault=yes
weft secret set shop/till --cluster cluster1
weft cluster set cluster2 --labels kind=shop
weft secret set shop/till --cluster cluster2
weft secret set bank/key
weft secret set shop/web
weft secret set shop/pay
weft secret set shop/desk
weft apply {"metadata":{"name":"vault","namespace":"bank"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"0"},"image":"app:0","minReadySeconds":1,"name":"api","ports":[{"name":"http","port":80}],"replicas":2,"secrets":[{"env":"KEY","name":"key"}]}]}}
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"0"},"image":"app:0","minReadySeconds":1,"name":"web","ports":[{"name":"http","port":80}],"replicas":2,"secrets":[{"env":"KEY","name":"web"}]},{"constraints":{"residency":["FR"]},"env":{"V":"0"},"image":"app:0","minReadySeconds":1,"name":"pay","ports":[{"name":"http","port":80}],"secrets":[{"env":"KEY","name":"pay"}]}]}}
weft apply {"metadata":{"name":"office","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{"matchLabels":{"vault":"yes"}},"rollout":{"waves":[{"clusters":"100%"}]}},"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"0"},"image":"app:0","minReadySeconds":1,"name":"desk","ports":[{"name":"http","port":80}],"secrets":[{"env":"KEY","name":"desk"}]}]}}
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{"matchLabels":{"kind":"shop"}},"rollout":{"waves":[{"clusters":"100%"}]}},"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"0"},"image":"app:0","minReadySeconds":1,"name":"till","ports":[{"name":"http","port":80}],"secrets":[{"env":"KEY","name":"till"}]}]}}
converge
weft migrate shop/app/web/0 --to cluster2
lie Epochs Digests Digests
sleep 2
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:1","minReadySeconds":1,"name":"web","ports":[{"name":"http","port":80}],"replicas":2,"secrets":[{"env":"KEY","name":"web"}]},{"constraints":{"residency":["FR"]},"env":{"V":"1"},"image":"app:1","minReadySeconds":1,"name":"pay","ports":[{"name":"http","port":80}],"secrets":[{"env":"KEY","name":"pay"}]}]}}
sleep 2
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"2"},"image":"app:2","minReadySeconds":1,"name":"web","ports":[{"name":"http","port":80}],"replicas":2,"secrets":[{"env":"KEY","name":"web"}]},{"constraints":{"residency":["FR"]},"env":{"V":"2"},"image":"app:2","minReadySeconds":1,"name":"pay","ports":[{"name":"http","port":80}],"secrets":[{"env":"KEY","name":"pay"}]}]}}
sleep 2
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"3"},"image":"app:3","minReadySeconds":1,"name":"web","ports":[{"name":"http","port":80}],"replicas":2,"secrets":[{"env":"KEY","name":"web"}]},{"constraints":{"residency":["FR"]},"env":{"V":"3"},"image":"app:3","minReadySeconds":1,"name":"pay","ports":[{"name":"http","port":80}],"secrets":[{"env":"KEY","name":"pay"}]}]}}
sleep 2
converge
