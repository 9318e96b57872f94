# A failing revision finished without a verdict, since all sites ran a later one that the leads had lost.
seed 1
leads 1
cluster 0
cluster 0
customers 100 100
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":"100%"}]}},"links":[{"from":"till","to":"till"}],"services":[{"name":"till","image":"app:1","env":{"V":"0","CALLS":"till"},"minReadySeconds":1,"ports":[{"name":"http","port":80}]}]}}
sleep 5
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":"100%"}]}},"links":[{"from":"till","to":"till"}],"services":[{"name":"till","image":"app:flaky","env":{"V":"1","CALLS":"till"},"minReadySeconds":1,"ports":[{"name":"http","port":80}]}]}}
snapshot leads
sleep 4
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":"100%"}]}},"links":[{"from":"till","to":"till"}],"services":[{"name":"till","image":"app:slow","env":{"V":"2","CALLS":"till"},"minReadySeconds":1,"ports":[{"name":"http","port":80}]}]}}
revert leads
sleep 25
